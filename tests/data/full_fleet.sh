# Sourced after release.sh. Starts a server and three agents, and gives them every kind of data that schema 0012 has.
#
# A caller may write its own server settings to server.toml first.

mkdir -p .rm/resource-managers
sed s/KIND/note/ "$data/custom_kind.py.txt" >.rm/resource-managers/note.resource_manager.py
echo 'experimental.nodeServices = true' >>server.toml
start_server --config server.toml
start_agent box 127.0.0.11
start_agent shelf 127.0.0.12
start_agent attic 127.0.0.13
printf 'not a real secret' | rmctl secret set api token
printf 'not a real key' | rmctl secret set hooks key -p shop
rmctl config token reader --role viewer >/dev/null
rmctl config token deployer --role operator >/dev/null

cat >fleet.yaml <<'YAML'
apiVersion: rmctl/v1
kind: template
metadata: {name: sleeper}
spec:
  command: [sleep, "100000"]
  requirements: {requiredCapacity: 0.1, onRuntimeFailure: avoidSpare}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: site, labels: {team: web}}
spec:
  pool: default
  jobs:
    - jobName: web
      template: sleeper
      count: 2
      env: {RELEASE: one}
      secretEnv: {TOKEN: {secret: api, key: token}}
      requirements: {requiredCapacity: 0.1, requiredHostPorts: ["28101+/tcp"], onRuntimeFailure: avoidSpare}
    - jobName: proxy
      template: sleeper
      files:
        conf/port: "8080"
        upstream: {each: web, text: "server ${each.address}:${each.port};\n"}
        tls/key: {secret: api, key: token}
    - jobName: once
      command: [echo, finished]
      requirements: {requiredCapacity: 0.1, onRuntimeFailure: drop}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: channel, project: shop}
spec:
  pool: default
  resiliencePolicy: {sameNode: forbid}
  jobs:
    - jobName: encode
      command: [sleep, "100000"]
      requirements: {requiredCapacity: 0.5, onRuntimeFailure: avoidSpare}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: reports}
spec:
  pool: default
  jobs:
    - jobName: yearly
      command: [echo, "until ${run.time}"]
      schedule: {cron: "0 3 1 7 *", timeZone: Europe/Madrid}
      requirements: {requiredCapacity: 0.1, onRuntimeFailure: drop}
---
apiVersion: rmctl/v1
kind: node-service
metadata: {name: disks}
spec:
  pools: all
  job: {command: [sleep, "100000"], requirements: {requiredCapacity: 0.1}}
---
apiVersion: rmctl/v1
kind: note
metadata: {name: "acme/site#12"}
spec: {text: hello}
---
apiVersion: rmctl/v1
kind: schedule
metadata: {name: mornings}
spec: {cron: "0 6 * * mon-fri", wakes: [{kind: note, key: "acme/site#12"}]}
---
apiVersion: rmctl/v1
kind: webhook
metadata: {name: forge, project: shop}
spec: {secret: {secret: hooks, key: key}, signature: github, wakes: [{kind: bundle, key: channel}]}
YAML
rmctl apply -f fleet.yaml
rmctl wait bundle/site
sed 's/RELEASE: one/RELEASE: two/' fleet.yaml | rmctl apply -f -
rmctl wait bundle/site
rmctl wait bundle/channel -p shop
rmctl wait node-service/disks
rmctl restart reports/yearly
rmctl wait job/reports/primary/yearly --for='jsonpath={.status.schedule.lastSuccessTime}'
rmctl drain attic --reason 'a new disk'
rmctl reserve night --vcpu 1 --start 2100-01-01T00:00:00Z --end 2100-01-02T00:00:00Z
rmctl init bundle gone | rmctl apply -f - --wait
rmctl delete bundle/gone
rmctl apply -f - <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: large}
spec:
  pool: default
  jobs:
    - jobName: encode
      command: [sleep, "100000"]
      requirements: {requiredCapacity: 64, onRuntimeFailure: avoidSpare}
---
apiVersion: rmctl/v1
kind: alert
metadata: {name: ops}
spec: {to: [{mail: ops@example.org}]}
YAML
rmctl wait bundle/site
rmctl wait bundle/channel -p shop
