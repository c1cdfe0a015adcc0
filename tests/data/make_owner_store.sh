#!/bin/sh
# Writes tests/data/schema-0023: the fleet of schema-0021 plus what 0.6.0 added, as 0.6.0 leaves it.
if [ "${1:-}" != --isolated ]; then
    exec unshare --net --mount --uts "$0" --isolated
fi
release=51e40b606
. "$(dirname "$0")/release.sh"
. "$data/owner_fleet.sh"

rmctl get resources -A --all
export_data schema-0023
