#!/bin/sh
# Writes tests/data/schema-0025: the fleet of schema-0023, plus data whose defaults a later release may change, as 0.7.0
# leaves it.
if [ "${1:-}" != --isolated ]; then
    . "$(dirname "$0")/install_dbos.sh"
    exec unshare --net --mount --uts "$0" --isolated
fi
release=4bbe958ae
. "$(dirname "$0")/release.sh"
. "$data/dbos.sh"
cp "$data/independent_kind.py.txt" .rm/resource-managers/stall.resource_manager.py

busybox ip link set lo up
launch_python "$data/mock_ec2.py" "$PWD/aws.toml" &
mocks=$!
until [ -s aws.toml ]; do sleep 0.5; done
printf 'agents = ["127.0.0.1:28104"]\nagentAddress = "127.0.0.1:28104"\n' >>server.toml
sed -n 's/^[a-z]/aws.&/p' aws.toml >>server.toml
. "$data/owner_fleet.sh"

# No bundle here states `persistentVolumes`.
mkdir /srv/backups/uploads
: >/srv/instances.pid
rmctl apply -f - <<'YAML'
apiVersion: rmctl/v1
kind: pool
metadata: {name: spot}
spec:
  tiers:
    - name: spot
      kind: aws
      scaleOut: elastic
      launchMode: spot
      maxNodes: 1
      machine: {image: ami-12c6146b, containers: true}
      candidateInstanceTypes: [{instanceType: m5.large, totalCapacity: 2, totalCores: 2, memoryMiB: 8192, pricePerHour: 0.04}]
---
apiVersion: rmctl/v1
kind: pool
metadata: {name: rented}
spec:
  tiers:
    - name: on-demand
      kind: aws
      scaleOut: elastic
      maxNodes: 1
      idleSeconds: 3600
      machine: {image: ami-12c6146b, containers: true}
      candidateInstanceTypes: [{instanceType: m5.large, totalCapacity: 2, totalCores: 2, memoryMiB: 8192, pricePerHour: 0.1}]
YAML
service() {
    cat <<YAML
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: $1, project: media}
spec:
  pool: $2
  jobs:
    - jobName: main
      image: registry.example/busybox:1
      command: [/bin/busybox, sh, -c, 'trap exit TERM; echo row >>/data/rows; /bin/busybox sleep 100000 & wait']
      container: {volumes: {/data: $3}}
      requirements: {requiredCapacity: 0.1}
YAML
}
{ service ledger default data && service live spot segments && service uploads default /srv/backups/uploads; } |
    rmctl apply -f -
rmctl apply -f - <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: training, project: media}
spec:
  pool: rented
  jobs:
    - jobName: main
      image: registry.example/busybox:1
      command: [/bin/busybox, sh, -c, 'echo 42 >/data/weights']
      container: {volumes: {/data: checkpoints}}
      requirements: {requiredCapacity: 0.1, onRuntimeFailure: drop}
YAML
until [ "$(wc -l </srv/instances.pid)" = 2 ]; do sleep 0.5; done
mocks="$mocks $(cat /srv/instances.pid)"
rmctl wait bundle/ledger bundle/live bundle/uploads -p media --timeout 5m
rmctl wait bundle/training -p media --for=completed --timeout 5m

# A compose app with an interpolated variable, an env file, a password and a route.
echo '127.0.0.1 forum.example.com' >>/srv/hosts
mkdir /srv/forum
printf "TAG='not a real tag'\nDB_PASSWORD='not a real database password'\n" >/srv/forum/.env
echo "MODE='not a real mode'" >/srv/forum/app.env
cat >/srv/forum/compose.yaml <<'YAML'
name: forum
services:
  web:
    image: registry.example/busybox:1
    command: /bin/busybox httpd -f -p 8080
    init: false
    stop_signal: SIGKILL
    env_file: app.env
    environment: {RELEASE: "${TAG}", DB_PASSWORD: "${DB_PASSWORD}", LITERAL: plain}
    labels: {rmctl.host: forum.example.com, rmctl.port: 8080}
YAML
rmctl apply -f /srv/forum/compose.yaml -p forum
rmctl wait bundle/forum route/forum.example.com -p forum --timeout 5m

# The second version never becomes ready, so the rollout halts at its first member.
cat >api.yaml <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: api, project: media}
spec:
  pool: default
  update: {readyTimeoutSeconds: 10}
  jobs:
    - jobName: web
      count: 2
      command: [sleep, "100000"]
      env: {RELEASE: one}
      readiness: {exec: [sh, -c, 'test "$RELEASE" = one']}
      requirements: {requiredCapacity: 0.1}
YAML
rmctl apply -f api.yaml --wait
sed 's/RELEASE: one/RELEASE: two/' api.yaml | rmctl apply -f - --wait || [ $? = 8 ]

# The URL contains the value of the server's TOKEN, which is masked in the effect and in the run's input.
rmctl apply --wait -f - <<'YAML'
apiVersion: rmctl/v1
kind: stall
metadata: {name: market}
spec: {url: "https://market.example/not-a-real-token"}
YAML
await_run masked 1 waiting
start_tasks waiting
await_run waiting 1 waiting

rmctl wait node-service/disks
rmctl get resources -A --all
export_data schema-0025
