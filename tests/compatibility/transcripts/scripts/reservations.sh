# Reserves the node's only GPU for a bundle.

## Deploy
cat >train.yaml <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: train}
spec:
  jobs:
    - jobName: fit
      command: [sleep, "9000"]
      requirements: {requiredCapacity: 0.1, requiredGpuCapacity: 1}
YAML
rmctl reserve mine --gpus 1 --holder train --end 2100-01-01T00:00:00Z -o name
rmctl apply -f train.yaml --wait
restarts

## Apply again
rmctl apply -f train.yaml --wait
rmctl wait reservation/mine >/dev/null
restarts

## Inspect
rmctl get reservation/mine -o json

## Reserve what is taken
rmctl reserve second --gpus 1 -o name
rmctl reserve later --gpus 1 --start 2100-02-01T00:00:00Z --for 1h -o name
rmctl get reservations -o 'jsonpath={.items[*].status.phase}'
rmctl delete reservation/second reservation/later | sort

## Reach the end
retry sh -c 'rmctl patch reservation/mine --patch "{\"spec\": {\"end\": \"$(date -ud 3sec +%FT%TZ)\"}}"' >/dev/null
retry sh -c 'rmctl get job/train/fit -o json | jq -e ".status | .phase == \"running\" and .reservation == null"'
restarts
rmctl delete -f train.yaml

## Hold a reservation that cannot be booked
rmctl reserve large --gpus 2 --holder train -o name
rmctl apply -f train.yaml
retry sh -c 'rmctl get job/train/fit -o json | jq -r ".status.conditions[].reason" | grep -xE "Running|WaitingForReservation"'
