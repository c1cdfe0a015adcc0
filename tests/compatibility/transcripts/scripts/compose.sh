# Runs a compose project.

## Deploy
echo RELEASE=one >.env
cat >compose.yaml <<'YAML'
name: shop
services:
  db:
    image: busybox:1
    command: sh -c 'trap exit TERM; sleep 9000 & wait'
    volumes: ["data:/data"]
    restart: unless-stopped
    pids_limit: 64
  web:
    image: busybox:1
    command: sh -c 'trap exit TERM; echo $$RELEASE >/index.html; httpd -f -h / & wait'
    environment: {RELEASE: "${RELEASE}"}
    ports: ["8080:80"]
    depends_on: [db]
    cpus: 0.5
volumes: {data: {}}
YAML
rmctl apply -f compose.yaml --wait
restarts

## Apply again
rmctl diff -f compose.yaml >/dev/null
rmctl apply -f compose.yaml --wait
retry curl -fsS http://192.0.2.1:8080/
restarts

## Inspect
rmctl get bundles,jobs,volumes -o name
rmctl get bundle/shop -o json | tee shop.json | jq .spec
jq -r '.spec.jobs[] | "\(.jobName): cpus \(.container.cpuLimit), pids \(.container.pidsLimit)"' shop.json

## Change a variable
echo RELEASE=two >.env
rmctl apply -f compose.yaml --wait
retry curl -fsS http://192.0.2.1:8080/
restarts

## Check other files
mkdir other
echo 'services: {w: {image: "busybox:1", x-rmctl: {owner: team-a}}}' >other/compose.yaml
rmctl validate -f other/compose.yaml >/dev/null
echo 'services: {w: {image: "busybox:1", restart: on-failure, x-rmctl: {stopGraceSeconds: 3}}}' >other/compose.yaml
rmctl apply -f other/compose.yaml --dry-run server -o json
echo 'services: {w: {command: "true"}}' >other/compose.yaml
rmctl apply -f other/compose.yaml

## Convert
echo 'services: {w: {image: "busybox:1", healthcheck: {test: [CMD, "false"]}}}' >other/checked.yaml
rmctl convert other/checked.yaml -o json | jq '[.. | objects | select(.jobName)][0] | {unhealthyAfterSeconds}'
echo 'services: {w: {image: "busybox:1", restart: "on-failure:3"}}' >other/limited.yaml
rmctl convert other/limited.yaml -o json | jq '[.. | objects | select(.jobName)][0].requirements | {maxRestartsPerHour}'

## Delete
rmctl delete -f compose.yaml
rmctl get bundles,jobs,volumes -o name
