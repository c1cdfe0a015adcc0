#!/bin/sh
# Writes tests/data/custom-kinds-0005: custom kinds of the first release, whose names are built in today.
release=a5dc986
. "$(dirname "$0")/release.sh"

mkdir -p .rm/resource-managers
for kind in alert migration spare-pool; do
    sed "s/KIND/$kind/" "$data/custom_kind.py.txt" >".rm/resource-managers/$kind.resource_manager.py"
done
start_server
for resource in alert/one alert/gone migration/one migration/gone spare-pool/one; do
    printf '{"apiVersion": "rmctl/v1", "kind": "%s", "metadata": {"name": "%s", "labels": {"team": "web"}},
        "spec": {"text": "hello"}}' "${resource%/*}" "${resource#*/}" | rmctl apply -f - --wait
done
rmctl delete alert/gone migration/gone
rmctl apply -f - <<'YAML'
apiVersion: rmctl/v1
kind: schedule
metadata: {name: mornings}
spec: {cron: "0 6 * * *", wakes: [{kind: alert, key: one}]}
YAML
export_data custom-kinds-0005
