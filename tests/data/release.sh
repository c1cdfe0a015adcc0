# Sourced by the scripts that write a data directory with a released version, whose commit is in $release.
#
# The release is unpacked from git and runs on the Python of this checkout, in a temporary directory.
set -eu

data=$(cd "$(dirname "$0")" && pwd -P)
python=$data/../../.venv/bin/python
work=$(mktemp -d)
server='' agents='' mocks=''
trap clean_up EXIT
mkdir "$work/release" "$work/project"
git -C "$data/../.." archive "$release" | tar -x -C "$work/release"
cd "$work/project"

launch_python() {
    exec env -i PATH=/usr/bin:/bin HOME="$work" RM_DATA="$work/data" PYTHONPATH="$work/release" \
        DOCKER_HOST=none AWS_EC2_METADATA_DISABLED=true TOKEN=not-a-real-token \
        RM_JOIN_TOKEN="${token:-}" RMCTL_TOKEN="${user_token:-}" "$python" "$@"
}

launch() {
    launch_python -m rmctl "$@"
}

rmctl() {
    (launch "$@")
}

start_server() {
    launch server "$@" &
    server=$!
    until rmctl server status; do sleep 0.5; done
}

# Takes the node's name and address, and further flags for its agent.
start_agent() {
    node=$1 address=$2
    shift 2
    token=$(rmctl node token "$node")
    launch agent --node "$node" --capacity 4 --no-gpus --address "$address" "$@" &
    agents="$agents $!"
    until rmctl get "node/$node" -o name; do sleep 0.5; done
}

# Stops the server, and writes its data to tests/data/$1.
export_data() {
    rmctl server stop
    wait "$server"
    server=''
    "$python" "$data/export_store.py" "$work/data" "$data/$1"
}

clean_up() {
    # shellcheck disable=SC2086
    kill -9 $server $agents 2>/dev/null || :
    # Jobs and an array's tasks outlive their agent.
    "$python" -c '
import pathlib, sys
from rmctl.agent.jobs.cleanup import stop_all
for agent in pathlib.Path(sys.argv[1]).glob("data/agents/*"):
    stop_all(agent, grace=0)
' "$work"
    # Only now, because stopping a container needs its engine.
    # shellcheck disable=SC2086
    kill -9 $mocks 2>/dev/null || :
    until rm -rf "$work"; do sleep 0.2; done
}
