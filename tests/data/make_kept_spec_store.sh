#!/bin/sh
# Writes tests/data/schema-0021: the fleet of schema-0020 plus what 0.5.0 added, as 0.5.0 leaves it.
if [ "${1:-}" != --isolated ]; then
    exec unshare --net --mount --uts "$0" --isolated
fi
release=8907bdf71
. "$(dirname "$0")/release.sh"
. "$data/kept_spec_fleet.sh"

rmctl get resources -A --all
export_data schema-0021
