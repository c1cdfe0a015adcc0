# Deploys a service, and changes, scales, stops and deletes it.

## Deploy
cat >site.yaml <<'YAML'
apiVersion: rmctl/v1
kind: template
metadata: {name: worker}
spec:
  command: [sleep, "9000"]
  requirements: {requiredCapacity: 0.1}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: site, labels: {team: web}}
spec:
  jobs:
    - jobName: web
      command: [sh, -c, 'echo "release $RELEASE"; touch started; exec sleep 9000']
      env: {RELEASE: one}
      files: {greeting: "hello\n"}
      secretEnv: {TOKEN: {secret: api, key: token}}
      readiness: {exec: [test, -e, started], periodSeconds: 0.5, timeoutSeconds: 30}
      requirements: {requiredCapacity: 0.1}
    - jobName: worker
      template: worker
YAML
printf a-long-secret | rmctl secret set api token >/dev/null
rmctl plan -f site.yaml --exit-code >/dev/null
rmctl apply -f site.yaml --wait
restarts

## Apply again
rmctl diff -f site.yaml
rmctl apply -f site.yaml --wait
rmctl exec site/web -- cat greeting
restarts

## Inspect
rmctl get resources -o name
rmctl get bundles -l team=web -o json
rmctl get job/site/web -o json
rmctl get job/site/web -o 'jsonpath={.status.phase} {.status.node}'
rmctl logs site/web
rmctl exec site/web -- sh -c 'exit 9'

## Make mistakes
rmctl get bundle/nothing
sed s/command:/comand:/ site.yaml | rmctl apply -f -
sed 's/requiredCapacity: 0.1/requiredCapacity: 64/; s/name: site/name: large/' site.yaml | rmctl plan -f - >/dev/null
rmctl --server unix:nothing.sock get jobs

## Roll out and undo
sed 's/RELEASE: one/RELEASE: two/' site.yaml >next.yaml
rmctl diff -f next.yaml >/dev/null
rmctl apply -f next.yaml --dry-run server
rmctl apply -f next.yaml --wait
restarts
rmctl undo bundle/site --wait >/dev/null
rmctl exec site/web -- printenv RELEASE
restarts

## Stop and start
rmctl stop job/site/worker
restarts
rmctl stop job/site/worker --now
rmctl wait job/site/worker '--for=jsonpath={.status.phase}=dormant' >/dev/null
rmctl stop job/site/worker
rmctl start bundle/site
rmctl wait job/site/worker '--for=jsonpath={.status.phase}=running' >/dev/null
restarts

## Scale, and apply a manifest without a count
rmctl scale site/worker 2 >/dev/null
rmctl wait bundle/site >/dev/null
restarts
rmctl apply -f site.yaml
rmctl get bundle/site -o json | jq '.spec.jobs[1].count // 1'

## Undo a wrong end
cat >event.yaml <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: event}
spec:
  endDateTime: "2100-06-02T00:00:00Z"
  jobs: [{jobName: encode, command: [sleep, "9000"], requirements: {requiredCapacity: 0.1}}]
YAML
rmctl apply -f event.yaml --wait
sed s/06-02/06-01/ event.yaml | rmctl apply -f - --wait
rmctl undo bundle/event >/dev/null
rmctl get bundle/event -o 'jsonpath={.spec.endDateTime}'

## Delete
rmctl delete bundle/event --dry-run server
rmctl delete bundle/event
rmctl delete bundle/event
rmctl delete bundle/event --ignore-not-found
rmctl delete -f site.yaml | sort
rmctl get resources -o name
