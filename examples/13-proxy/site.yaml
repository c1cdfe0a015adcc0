# Two web servers behind nginx, which must be installed. The proxy's list of servers follows their readiness:
#
#     rmctl apply -f examples/13-proxy --wait
#     curl http://site.localhost:8380
#     rmctl logs site/web --all-members -f
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: site
  annotations:
    rmctl/expect: Ready
spec:
  jobs:
    - jobName: web
      count: 2
      command: [python3, -m, http.server, --bind, "${node.address}", "${port}"]
      files: {index.html: "Hello from rmctl\n"}
      readiness: {http: /}
      requirements: {requiredHostPorts: [8381/tcp]}
    - jobName: proxy
      command: [/usr/sbin/nginx, -e, stderr, -p, ., -c, nginx.conf]
      after: {web: ready}
      reloadSignal: HUP
      files:
        nginx.conf: {from: nginx.conf}
        upstream.conf: {each: web, ready: true, text: "server ${each.address}:${each.port};\n"}
      readiness: {exec: [test, -f, nginx.pid]}
      requirements: {requiredHostPorts: [8380/tcp]}
