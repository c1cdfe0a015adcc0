# A pool is a group of nodes. Every new server has a pool named `default`, and a bundle runs there unless it names
# another one. This manifest changes that pool to spread jobs across its nodes instead of packing them.
#
#     rmctl describe pool/default
apiVersion: rmctl/v1
kind: pool
metadata:
  name: default
  annotations:
    rmctl/expect: Ready           # the state that the demo waits for; the server ignores it
spec:
  tiers:
    - name: local
      kind: local-servers
      scaleOut: fixed             # you add the nodes; rmctl launches none
      packingStrategy: spread     # prefer the least loaded node
