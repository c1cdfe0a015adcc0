# Merges every pull request that has the label `merge`, an approval and passing checks. The demo points it at a fake
# GitHub, on which a check of #12 fails until rmctl reruns it. Requires the `github` extra; see docs/pull-requests.md.
#
#     rmctl describe repository site
#     rmctl describe pull-request acme/site#12
apiVersion: rmctl/v1
kind: repository
metadata:
  name: site
  annotations:
    rmctl/expect: Ready=True/Watching
spec:
  url: https://github.com/acme/site
  credential: {secret: forge}     # rmctl secret set forge token
  requireChecks: [build, test]
  pollSeconds: 5
