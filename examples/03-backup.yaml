# A primary and a backup replica in different zones. In each replica, the origin server runs on the same node as its
# encoder. If either node fails, the other replica keeps serving. The demo prints the URLs of both origins.
#
#     rmctl get jobs -l rmctl/bundle=channel
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: channel
  annotations:
    rmctl/expect: Ready
spec:
  resiliencePolicy:                       # adds the backup replica
    sameNode: forbid
    sameAz: forbid
  jobs:
    - jobName: encode
      command:
        - python3
        - -u
        - -c
        - |
          import os, time
          role, bitrate = os.environ["RM_RUNTIME_ROLE"], os.environ["RM_PARAM_BITRATE"]
          for segment in range(10**9):
              print(f"{role}: segment {segment} at {bitrate} kbit/s")
              time.sleep(10)
      parameters:
        bitrate: 6000
      backupParameterOverrides:
        bitrate: 3000                     # the backup encodes at a lower bitrate
      requirements:
        requiredCapacity: 1               # vCPU; the default is 0.1
    - jobName: origin
      coLocateWith: [encode]
      command:
        - python3
        - -u
        - -c
        - |
          import http.server, os

          here = os.environ["RM_NODE_ADDRESS"]

          class Origin(http.server.BaseHTTPRequestHandler):
              def do_GET(self):
                  lines = [f"{os.environ['RM_JOB']} on {here}", f"role {os.environ['RM_RUNTIME_ROLE']}"]
                  lines += [f"{name[9:].lower()} {os.environ[name]}" for name in sorted(os.environ) if name.startswith("RM_PARAM_")]
                  body = "\n".join(lines).encode() + b"\n"
                  self.send_response(200)
                  self.send_header("Content-Type", "text/plain; charset=utf-8")
                  self.send_header("Content-Length", str(len(body)))
                  self.end_headers()
                  self.wfile.write(body)

          http.server.ThreadingHTTPServer((here, 8201), Origin).serve_forever()
      readiness:
        tcp: 8201
        periodSeconds: 1
      parameters:
        title: Evening news
        bitrate: 6000
      backupParameterOverrides:
        bitrate: 3000
      requirements:
        requiredCapacity: 0.5
        requiredHostPorts: [8201/tcp]
