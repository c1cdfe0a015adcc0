#!/bin/sh
# Writes tests/data/schema-0012: a settled fleet with every kind of data, as the second release leaves it.
release=2f846c80
. "$(dirname "$0")/release.sh"
. "$data/full_fleet.sh"

rmctl get resources -A --all
export_data schema-0012
