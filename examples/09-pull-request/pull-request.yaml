# Takes a pull request from failing checks to merged. The demo runs a fake GitHub on which one check fails and then
# passes when rmctl reruns it. Requires the `github` extra; docs/workflows.md shows how to use the real GitHub.
#
#     rmctl describe pull-request acme/site#12
apiVersion: rmctl/v1
kind: pull-request
metadata:
  name: acme/site#12
  annotations:
    rmctl/expect: Ready=True/Merged
spec:
  repository: acme/site
  number: 12
  expectedHeadSha: 5f2c5f2c5f2c5f2c5f2c5f2c5f2c5f2c5f2c5f2c     # rmctl merges this commit and no other
  pollSeconds: 1
