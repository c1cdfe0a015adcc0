# The shell functions that every script can use.

# Prints what has become of each running job since the previous call.
restarts() {
    [ -e .jobs ] || echo '{"items": []}' >.jobs
    mv .jobs .jobs.old
    rmctl get jobs -A -o json >.jobs || return
    jq -rs '
        def instances: .items | map(select(.status.phase == "running")
            | {key: .metadata.name, value: [.status.instanceId, .status.pid]}) | from_entries;
        map(instances) as [$old, $new] | $old + $new | keys[] | . + ": " + (
            if $old[.] == null then "started"
            elif $new[.] == null then "ended"
            elif $old[.] == $new[.] then "kept running"
            else "restarted" end)' .jobs.old .jobs
}

# retry COMMAND...: repeats a command until it succeeds, for at least a minute, and prints its last output.
retry() {
    for _ in $(seq 200); do
        if "$@" >.attempt; then
            cat .attempt
            return
        fi
        sleep 0.3
    done
    "$@"
}
