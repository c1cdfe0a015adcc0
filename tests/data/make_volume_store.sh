#!/bin/sh
# Writes tests/data/schema-0016: the fleet of schema-0012 plus what 0.3.0 added, as 0.3.0 leaves it.
if [ "${1:-}" != --isolated ]; then
    exec unshare --net --mount --uts "$0" --isolated
fi
release=864079f0
. "$(dirname "$0")/release.sh"
. "$data/volume_fleet.sh"

rmctl get resources -A --all
export_data schema-0016
