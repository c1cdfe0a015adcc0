# Uses a custom kind that owns bundles and a secret. The directory `owners` is the project's `.rm`.

## Deploy
cat >site.yaml <<'YAML'
apiVersion: rmctl/v1
kind: site
metadata: {name: shop}
spec: {parts: [api, web]}
YAML
rmctl apply -f site.yaml
rmctl wait site/shop --timeout 2m >/dev/null
restarts

## Apply again
rmctl apply -f - <<'YAML'
apiVersion: rmctl/v1
kind: template
metadata: {name: dark, labels: {theme: "yes"}}
spec: {}
YAML
rmctl wait site/shop --for='jsonpath={.status.themes[0]}=dark' --timeout 2m >/dev/null
rmctl apply -f site.yaml
rmctl wait site/shop --timeout 2m >/dev/null
restarts

## Inspect
rmctl get site/shop -o json
rmctl get bundle/shop-web -o json | jq '{metadata, spec}'

## Edit a child
rmctl patch bundle/shop-api --patch '{"spec": {"jobs": [{"jobName": "main", "command": ["sleep", "8000"]}]}}' -o name
retry sh -c 'rmctl get site/shop -o json | jq -r ".status.conditions[].reason" | grep -m 1 -x ChildOverridden'

## Prune
sed 's/api, //' site.yaml | rmctl apply -f -
rmctl wait bundle/shop-api --for=delete --timeout 2m >/dev/null
rmctl wait site/shop --timeout 2m >/dev/null
restarts

## Delete
rmctl delete -f site.yaml
rmctl get bundles,jobs -o name
rmctl secret list -o json | jq -r '.items[] | .name + " " + .key'
