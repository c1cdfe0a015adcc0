# A live channel on AWS, with a backup replica on OCI. Apply fleet.yaml first.
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: news
spec:
  pool: live
  resiliencePolicy: {pool: fallback, sameCloud: forbid, bothInterruptible: forbid}   # one replica stays off spot
  failover: {afterSeconds: 10}        # generous, because all of the demo's nodes share one machine
  jobs:
    - jobName: encode
      template: encoder
      requirements:
        requiredCapacity: 2
        requiredHostPorts: [8410/tcp]
        onRuntimeFailure: preferSpare
        afterRestartLimit: retry
    - jobName: captions               # the reserved tier is full by now, so this job runs on a spot instance
      command: [sleep, infinity]
      after: {encode: ready}
      requirements: {requiredCapacity: 1}
