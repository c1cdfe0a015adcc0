#!/bin/sh
# Writes tests/data/dbos-runs-0025: runs in every state, as 0.7.0 leaves them on DBOS when its server is killed.
if [ "${1:-}" != --isolated ]; then
    . "$(dirname "$0")/install_dbos.sh"
    exec unshare --net --uts "$0" --isolated
fi
hostname head
release=4bbe958ae
. "$(dirname "$0")/release.sh"
. "$data/dbos.sh"
start_server --config server.toml

touch .rm/workflows/broken
start_tasks waiting succeeded failed forked queued retried nested job
for name in waiting nested job; do await_run $name 1 waiting; done
await_run succeeded 1 succeeded
await_run failed 1 failed
forked=$(await_run forked 1 failed) queued=$(await_run queued 1 failed) retried=$(await_run retried 1 waiting)

rm .rm/workflows/broken
rmctl runs fork "$forked" --reason fixed
await_run forked 2 waiting

# A later attempt continues an interrupted run under the first attempt's DBOS ID.
mv .rm/workflows/ship.workflow.py .
echo 'not Python' >.rm/workflows/ship.workflow.py
rmctl runs resume "$retried" --value 1 --reason approved
await_run retried 1 interrupted
mv ship.workflow.py .rm/workflows
until rmctl get runs | grep retried | grep waiting; do sleep 0.5; done

touch .rm/workflows/broken
start_tasks killed uncertain
until [ -e .rm/workflows/killed ] && [ -e .rm/workflows/uncertain ]; do sleep 0.5; done

# DBOS never hears of this fork.
rmctl pause server --reason upgrade
rmctl runs fork "$queued" --reason fixed

rmctl get runs
kill -9 "$server"
"$python" "$data/export_store.py" "$work/data" "$data/dbos-runs-0025"
