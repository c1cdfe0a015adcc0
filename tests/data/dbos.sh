# Sourced after release.sh. Lets the release run workflows on DBOS, and defines the kind `task`, whose name selects a
# case of dbos_workflow.py.txt. $DBOS is the directory that install_dbos.sh has filled.

cp -R "$DBOS"/. "$work/release"
rm -r "$DBOS"
mkdir -p .rm/resource-managers .rm/workflows
cp "$data/task_kind.py.txt" .rm/resource-managers/task.resource_manager.py
cp "$data/dbos_workflow.py.txt" .rm/workflows/ship.workflow.py
cat >>server.toml <<'TOML'
workflows = {engine = "dbos", workers = 4}
definitions = {loadSeconds = 120, passEnvironment = ["TOKEN"]}
TOML

# Prints the ID of the run with this key, attempt and state, once there is one.
await_run() {
    until rmctl get runs -o json | "$python" -c 'import json, sys
runs = {(run["key"], str(run["attempt"]), run["state"]): run["id"] for run in json.load(sys.stdin)["items"]}
print(runs.get(tuple(sys.argv[1:])) or sys.exit(1))' "$@"; do
        sleep 0.5
    done
}

start_tasks() {
    for name; do
        printf -- '---\n{apiVersion: rmctl/v1, kind: task, metadata: {name: %s}, spec: {}}\n' "$name"
    done | rmctl apply -f -
}
