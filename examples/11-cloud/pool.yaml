# A pool with no nodes of its own. It launches spot instances when jobs are pending, and terminates them when they are
# idle. `rmctl demo --cloud` applies it against a local EC2 emulator; docs/cloud.md shows how to use a real account.
apiVersion: rmctl/v1
kind: pool
metadata:
  name: cloud
spec:
  limits: {spendPerHour: 0.2}         # cap on the total hourly price of all instances
  tiers:
    - name: spot
      kind: aws
      scaleOut: elastic
      region: eu-central-1
      zones: [eu-central-1a, eu-central-1b]
      launchMode: spot
      maxNodes: 3
      idleSeconds: 5                  # short for the demo; a real instance takes minutes to boot
      machine: {image: ami-12c6146b}
      candidateInstanceTypes:
        - {instanceType: m5.large, totalCapacity: 2, totalCores: 2, memoryMiB: 8192, pricePerHour: 0.04}
