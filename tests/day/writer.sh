# The program of every container job: `sh writer.sh LEDGER VERSION`.
# It appends consecutive numbers to a file on its volume, and acknowledges each in the ledger after an fsync.
ledger=$1

record() {
    echo "{\"at\": $(date +%s), \"event\": \"$1\", \"subject\": \"$RM_JOB\", \"instance\": \"$RM_INSTANCE\"," \
        "\"node\": \"$RM_NODE\", \"value\": ${2:-0}}" >>"$ledger"
}

trap 'record term; record exit; exit 143' TERM
record start
record ready
touch /data/records
count=$(awk '$0 != NR { exit } { count = NR } END { print count + 0 }' /data/records)
record found "$count"
while :; do
    count=$((count + 1))
    echo "$count" >>/data/records && sync /data/records || exit 1
    record wrote "$count"
    sleep 1 &
    wait
done
