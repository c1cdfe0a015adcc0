# Keeps data in a volume that outlives its bundle.

## Deploy
cat >volume.yaml <<'YAML'
apiVersion: rmctl/v1
kind: volume
metadata: {name: orders}
spec: {}
YAML
cat >store.yaml <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: store}
spec:
  persistentVolumes: true
  volumes: [{name: data, use: orders}]
  jobs:
    - jobName: db
      image: busybox:1
      command: [sh, -c, 'trap exit TERM; sleep 9000 & wait']
      container: {volumes: {/data: data, /cache: cache}}
      requirements: {requiredCapacity: 0.1}
YAML
rmctl apply -f volume.yaml -f store.yaml --wait
rmctl exec store/db -- sh -c 'echo 42 >/data/rows'
restarts

## Apply again
rmctl apply -f volume.yaml -f store.yaml --wait
rmctl exec store/db -- cat /data/rows
restarts

## Inspect
rmctl get volumes -o name
rmctl wait volume/orders '--for=jsonpath={.status.copies[0].created}=true' >/dev/null
rmctl get volume/orders -o json
rmctl delete volume/orders --yes

## Delete the bundle, and keep its data
rmctl delete -f store.yaml
rmctl get volumes -o name
rmctl volume export orders >orders.tar
mkdir export && tar -x -C export -f orders.tar && cat export/rows

## Delete the volumes
rmctl delete volume/store/primary/db/cache --yes
rmctl delete -f volume.yaml --yes
rmctl wait volume/orders --for=delete --timeout 30s >/dev/null
rmctl get volumes -o name
