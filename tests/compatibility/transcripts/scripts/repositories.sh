# A repository finds a pull request on the emulator of GitHub, reruns its failed check, and merges it once approved.

## Deploy
# A child must not contain the value of GITHUB_API_URL, so the URL names the emulator differently.
cat >site.yaml <<'YAML'
apiVersion: rmctl/v1
kind: repository
metadata: {name: site}
spec:
  url: http://localhost:7071/acme/site
  forge: github
  credential: {secret: forge}
  requireApprovals: 2
  requireChecks: [build, test]
  pollSeconds: 1
YAML
printf 'not a real token' | rmctl secret set forge token >/dev/null
rmctl apply -f site.yaml
rmctl wait repository/site --timeout 2m >/dev/null
rmctl wait pr 'acme/site#12' --for='jsonpath={.status.checks.passed}=2' --timeout 2m >/dev/null
rmctl get pr 'acme/site#12' -o 'jsonpath={.status.phase} {.status.conditions[?(@.type=="Ready")].reason}'

## Apply again
rmctl apply -f site.yaml
curl -fsS -X PUT -d '{"approvals": ["ada", "bob"], "updated_at": 60}' "$GITHUB_API_URL/_forge/acme/site/12" >/dev/null
rmctl wait pr 'acme/site#12' --timeout 2m >/dev/null
curl -fsS "$GITHUB_API_URL/_forge/acme/site/12" | jq '{reruns, merges}'

## Inspect
retry sh -c 'rmctl get repository/site -o json | jq -e ".status.turn == null"'
rmctl get repositories,pull-requests -o name
rmctl get repository/site -o json
# The rest of the spec, and its generation, depend on when the repository has seen the merge.
rmctl get pr 'acme/site#12' -o json | jq '{owners: .metadata.ownerReferences, policy: .spec.policy, status}
    | del(.status.repairsDigest, .status.observedGeneration, .status.conditions[].observedGeneration)'

## Delete
sed /forge:.github/d site.yaml | rmctl apply -f -
rmctl delete -f site.yaml
rmctl get pull-requests -o name
