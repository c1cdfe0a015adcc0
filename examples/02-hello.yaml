# A web server with a host port and a readiness probe. Kill it, and it restarts on another node:
#
#     kill -9 $(rmctl get job/hello/primary/web -o jsonpath={.status.pid})
#     rmctl events --for job/hello/primary/web
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: hello
  annotations:
    rmctl/expect: Ready
spec:
  jobs:
    - jobName: web
      command: [python3, -m, http.server, "8101", --bind, "${node.address}"]
      readiness:                          # the job is ready once the port accepts connections
        tcp: 8101
        periodSeconds: 1
      requirements:
        requiredHostPorts: [8101/tcp]     # only one job per node can hold this port
