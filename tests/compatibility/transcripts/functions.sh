# The shell functions that every script can use.

# Prints what has become of each running job since the previous call.
restarts() {
    [ -e .instances ] || echo '{}' >.instances
    mv .instances .instances.old
    rmctl get jobs -A -o json |
        jq '[.items[] | select(.status.phase == "running")
            | {key: .metadata.name, value: [.status.instanceId, .status.pid]}] | from_entries' >.instances || return
    jq -rs '. as [$old, $new] | $old + $new | keys[] | . + ": " + (
        if $old[.] == null then "started"
        elif $new[.] == null then "ended"
        elif $old[.] == $new[.] then "kept running"
        else "restarted" end)' .instances.old .instances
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
