# A member books the node's only GPU. `member` runs rmctl with the token of the account `daemon`.

## Deploy
cat >~/bin/member <<'SH'
#!/bin/sh
RMCTL_TOKEN=$(cat ~/token) exec rmctl --server http://127.0.0.1:7072 -p user--daemon "$@"
SH
chmod +x ~/bin/member
rmctl config token daemon --role member >~/token
cat >paper.yaml <<'YAML'
apiVersion: rmctl/v1
kind: reservation
metadata: {name: paper}
spec:
  pool: default
  devices: [{class: gpu, count: 1}]
  amounts: {vcpuMilli: 1000, memoryMiB: 64}
  durationSeconds: 86400
YAML
member apply -f paper.yaml
rmctl patch pool/default -o name --patch '{"spec": {"queue": {"memberReservations":
    {"maxDurationSeconds": 172800, "horizonSeconds": 1209600, "maxGpuHours": 60}}}}'
member apply -f paper.yaml
member wait reservation/paper --timeout 2m >/dev/null

## Apply again
member apply -f paper.yaml
member wait reservation/paper --timeout 2m >/dev/null
member get reservations -o 'jsonpath={.items[*].status.phase}'

## Inspect
member get reservation/paper -o json

## Exceed the limits
member reserve long --gpus 1 --for 3d -o name
member reserve late --gpus 1 --start 2100-01-01T00:00:00Z --for 1h -o name
member reserve many --gpus 1 --start "$(date -ud 7days +%FT%TZ)" --for 2d -o name

## Book later, extend and share
member reserve next --gpus 1 --start "$(date -ud 7days +%FT%TZ)" --for 2h --share bin -o name
member extend reservation/next 1h >/dev/null
member wait reservation/next --for='jsonpath={.status.bookedGeneration}=2' --timeout 2m >/dev/null
member get reservation/next -o json | jq '{forProject: .spec.forProject, sharedWith: .spec.sharedWith}
    + (.status | {phase, hours: (([.start, .end] | map(fromdate) | .[1] - .[0]) / 3600)})'

## Keep others out
rmctl reserve other --gpus 1 --for 1h -o name
member delete -f paper.yaml
rmctl wait reservation/other --for='jsonpath={.status.phase}=active' --timeout 2m >/dev/null
