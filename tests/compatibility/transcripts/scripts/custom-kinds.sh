# Uses a custom kind with a workflow. The directory `custom-kinds` is the project's `.rm`.

## Deploy
cat >page.yaml <<'YAML'
apiVersion: rmctl/v1
kind: page
metadata: {name: "acme/site#12", labels: {team: web}}
spec: {text: hello}
YAML
rmctl apply -f page.yaml
retry sh -c 'rmctl runs -o json | grep -q "waitsFor.*approval"'

## Apply again
rmctl apply -f page.yaml
rmctl runs -o json | tee runs.json
rmctl runs resume "$(jq -r '.items[0].id' runs.json)" --value '"ops"' --reason reviewed >/dev/null
rmctl wait 'page/acme/site#12' --timeout 1m >/dev/null
cat ~/steps

## Inspect
rmctl get pages -l team=web -o name
rmctl get 'page/acme/site#12' -o json

## Change and undo
sed s/text:/txet:/ page.yaml | rmctl apply -f -
sed s/hello/goodbye/ page.yaml | rmctl apply -f -
rmctl undo 'page/acme/site#12' --to 1 >/dev/null
rmctl diff -f page.yaml

## Delete
rmctl delete -f page.yaml
rmctl get 'page/acme/site#12'
