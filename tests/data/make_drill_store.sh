#!/bin/sh
# Writes tests/data/schema-0020: the fleet of schema-0016 plus what 0.4.0 added, as 0.4.0 leaves it.
if [ "${1:-}" != --isolated ]; then
    exec unshare --net --mount --uts "$0" --isolated
fi
release=b20d4f011
. "$(dirname "$0")/release.sh"
. "$data/drill_fleet.sh"

rmctl get resources -A --all
export_data schema-0020
