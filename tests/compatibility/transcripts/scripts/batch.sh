# Runs a pipeline, a cron job, one-off commands and arrays.

## Deploy
cat >lab.yaml <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: pipeline}
spec:
  jobs:
    - jobName: prepare
      command: [sh, -c, 'echo prepared >>WORK/runs']
      requirements: {requiredCapacity: 0.1}
    - jobName: train
      command: [sh, -c, 'cat WORK/gate; echo trained >>WORK/runs']
      after: {prepare: completed}
      timeLimitSeconds: 3600
      requirements: {requiredCapacity: 0.1}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: reports}
spec:
  jobs:
    - jobName: leap
      command: [echo, reported]
      schedule: {cron: "0 3 29 2 *"}
      requirements: {requiredCapacity: 0.1}
YAML
mkfifo gate && sed -i "s|WORK|$PWD|g" lab.yaml
rmctl apply -f lab.yaml
retry rmctl wait job/pipeline/train >/dev/null
restarts

## Apply again
rmctl apply -f lab.yaml
restarts
echo go >gate
rmctl wait bundle/pipeline --for=completed >/dev/null
cat runs

## Inspect
rmctl get job/pipeline/train -o json
rmctl logs pipeline/train

## Run a cron job now
rmctl restart reports/leap >/dev/null
rmctl wait job/reports/leap '--for=jsonpath={.status.schedule.lastSuccessTime}' >/dev/null
rmctl logs reports/leap
rmctl stop reports/leap
rmctl start reports/leap

## Run commands
rmctl run --env STEP=migrate -- sh -c 'echo "$STEP failed"; exit 3'
mkdir code && echo 'echo 42 >result' >code/fit.sh
rmctl run --send code --fetch result -- sh fit.sh && cat result
rmctl run --detach --name failing -- false
rmctl wait bundle/failing --for=completed >/dev/null

## Run an array
rmctl run --name sweep --cpu 0.1 --param size=1,2 -- sh -c 'echo size ${param.size}; test ${param.size} = 1' >/dev/null
rmctl wait job/sweep/run '--for=jsonpath={.status.phase}=dropped' >/dev/null
rmctl tasks sweep -o json
rmctl logs sweep --task 1

## Delete
rmctl delete -f lab.yaml | sort
