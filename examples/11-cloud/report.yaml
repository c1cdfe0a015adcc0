# Four batch jobs for the cloud pool. Each instance fits two, so rmctl launches two instances.
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: report
spec:
  pool: cloud
  jobs:
    - {jobName: north, command: [sleep, "10"], requirements: {requiredCapacity: 1}}
    - {jobName: east, command: [sleep, "10"], requirements: {requiredCapacity: 1}}
    - {jobName: south, command: [sleep, "10"], requirements: {requiredCapacity: 1}}
    - {jobName: west, command: [sleep, "10"], requirements: {requiredCapacity: 1}}
