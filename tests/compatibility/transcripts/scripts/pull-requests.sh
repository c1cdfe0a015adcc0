# Merges a pull request on the emulator of GitHub. The directory `pull-requests` is the project's `.rm`.

## Deploy
cat >pull.yaml <<'YAML'
apiVersion: rmctl/v1
kind: pull-request
metadata: {key: "acme/site#12"}
spec:
  repository: acme/site
  number: 12
  expectedHeadSha: aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa
  review: ask
  pollSeconds: 1
YAML
rmctl apply -f pull.yaml
retry sh -c 'rmctl runs -o json | grep -q "waitsFor.*verdict"'

## Apply again
rmctl apply -f pull.yaml
rmctl runs -o json | jq -r '.items[] | select(.waitsFor) | .id' >run
rmctl runs resume "$(cat run)" --value true --reason reviewed >/dev/null
rmctl wait pr 'acme/site#12' --timeout 2m >/dev/null

## Inspect
rmctl get pull-requests -o name
rmctl get pr 'acme/site#12' -o json

## Delete
sed 's/number: 12/number: 0/' pull.yaml | rmctl apply -f -
rmctl delete -f pull.yaml
