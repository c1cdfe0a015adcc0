# Backs up a volume with restic, and restores it.

## Deploy
cat >store.yaml <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: store}
spec:
  persistentVolumes: true
  volumes: [orders]
  jobs:
    - jobName: db
      image: busybox:1
      command: [sh, -c, 'trap exit TERM; sleep 9000 & wait']
      container: {volumes: {/data: orders}}
      requirements: {requiredCapacity: 0.1}
---
apiVersion: rmctl/v1
kind: volume
metadata: {name: store/orders}
spec:
  backup: {to: REPOSITORY, secret: backups, keep: {last: 2}}
YAML
sed -i "s|REPOSITORY|$HOME/repository|" store.yaml
printf a-long-password | rmctl secret set backups password >/dev/null
rmctl apply -f store.yaml --wait
rmctl exec store/db -- sh -c 'echo 42 >/data/rows'
rmctl volume backup store/orders >/dev/null
restarts

## Apply again
rmctl apply -f store.yaml --wait
rmctl volume restore store/orders --verify-only >/dev/null
restarts

## Take more backups than the policy keeps
rmctl volume backup store/orders >/dev/null
rmctl volume backup store/orders >/dev/null
rmctl volume history store/orders -o json | jq -r '.items[].kind'

## Restore
rmctl exec store/db -- rm /data/rows
rmctl volume restore store/orders --yes >/dev/null
retry rmctl exec store/db -- cat /data/rows
rmctl wait job/store/db >/dev/null
restarts

## Delete
rmctl delete bundle/store --delete-volumes --yes | sort
