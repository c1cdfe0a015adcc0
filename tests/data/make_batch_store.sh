#!/bin/sh
# Writes tests/data/schema-0014: the fleet of schema-0012 plus what schemas 0013 and 0014 added, as 0.2.0 leaves it.
#
# No container engine is involved, so the bundle with a volume is still waiting for a node, and no image has a digest.
release=2f76bd06
. "$(dirname "$0")/release.sh"

"$python" -m moto.server -H 127.0.0.1 -p 28102 >/dev/null 2>&1 &
mocks=$!
printf '[rmctl]\naws_access_key_id = mock\naws_secret_access_key = mock\n' >aws
chmod 600 aws
cat >server.toml <<TOML
http = ["127.0.0.1:28103"]
agents = ["127.0.0.1:28104"]
agentAddress = "manager.example:7444"
aws = {region = "eu-central-1", profile = "rmctl", credentials = "$PWD/aws", endpoint = "http://127.0.0.1:28102"}
TOML
. "$data/full_fleet.sh"

# A token that is limited to a project, and a page link that derives from it.
limited=$(rmctl config token shopkeeper --role operator -p shop)
(user_token=$limited && rmctl open --print -p shop --server http://127.0.0.1:28103 >/dev/null)

# An undo guard that has reverted a change.
cat >guarded.yaml <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: guarded}
spec:
  jobs: [{jobName: web, command: [sleep, "100000"], requirements: {requiredCapacity: 0.1}}]
YAML
rmctl apply -f guarded.yaml --wait
sed 's/\[sleep, "100000"\]/[no-such-program]/' guarded.yaml |
    rmctl apply -f - --wait --undo-on-failure --timeout 5s || [ $? = 8 ]
rmctl wait bundle/guarded

mkdir code
echo 'echo "task $RM_TASK_INDEX"; [ "$RM_PARAM_SEED" != 9 ]' >code/fit.sh
rmctl apply -f - --force-conflicts <<'YAML'
apiVersion: rmctl/v1
kind: pool
metadata: {name: default}
spec:
  tiers: [{name: local, kind: local-servers, scaleOut: fixed}]
  queue:
    backfill: true
    fairShare: true
    projects: {lab: {weight: 3, limits: {vcpu: 2}}}
---
apiVersion: rmctl/v1
kind: pool
metadata: {name: cloud}
spec:
  tiers:
    - name: on-demand
      kind: aws
      scaleOut: elastic
      maxNodes: 1
      instanceTypes: [m5.large]
      prices: {m5.large: 0.1}
      machine: {image: ami-12c6146b}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: sweep, project: lab}
spec:
  jobs:
    - jobName: fit
      command: [sh, fit.sh]
      files: {.: {from: ./code}}
      tasks: {matrix: {seed: [7, 8, 9]}, retries: 1}
      count: 1
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: render, project: lab}
spec:
  jobs:
    - jobName: frames
      command: [sh, -c, '[ "$RM_TASK_INDEX" = 0 ] || exec sleep 100000']
      tasks: 2
      count: 1
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: pipeline, project: lab}
spec:
  jobs:
    - {jobName: prepare, command: [echo, prepared], timeLimitSeconds: 600}
    - {jobName: train, command: [sleep, "100000"], gang: true, count: 2, after: {prepare: completed}}
    - {jobName: report, command: [echo, done], after: {train: ended}}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: slow, project: lab}
spec:
  jobs: [{jobName: main, command: [sleep, "100000"], timeLimitSeconds: 1}]
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: pinned, project: lab}
spec:
  jobs: [{jobName: main, command: [sleep, "100000"], requirements: {requiredCapacity: 1, requiredCores: 1}}]
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: store, project: shop}
spec:
  network: private
  volumes: [assets]
  jobs:
    - {jobName: build, image: registry.example/assets:3, container: {volumes: {/out: assets}}}
    - jobName: web
      image: registry.example/web:1
      after: {build: completed}
      container: {volumes: {/srv: "assets:ro"}}
YAML
rmctl wait bundle/sweep -p lab --for=completed || [ $? = 8 ]
rmctl wait bundle/slow -p lab --for=completed || [ $? = 8 ]
rmctl wait job/pipeline/primary/train job/pipeline/primary/train-2 bundle/pinned -p lab
rmctl wait job/render/primary/frames -p lab --for='jsonpath={.status.tasks.completed}=1'
rmctl wait pool/cloud --for='jsonpath={.status.tiers[0].catalog.typeCount}=1'

# This job would take its project over the limit, so it stays in the queue.
rmctl run -p lab --pool default --name queued --cpu 1 --time 1h --detach -- sleep 100000
rmctl wait pool/default --for='jsonpath={.status.queue.queuedJobs}=1'
rmctl get resources -A --all
export_data schema-0014
