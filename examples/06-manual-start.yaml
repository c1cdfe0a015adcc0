# A batch job that stays dormant until you start it. Exit code 0 marks it as completed.
#
#     rmctl start standby/report
#     rmctl logs standby/report
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: standby
  annotations:
    rmctl/expect: Ready=True/Dormant
spec:
  jobs:
    - jobName: report
      startMode: manual
      command: [sh, -c, 'echo "report of $(date -u +%FT%TZ)"; df -h . | tail -n 1']
      requirements:
        onRuntimeFailure: drop            # do not retry after a failure
