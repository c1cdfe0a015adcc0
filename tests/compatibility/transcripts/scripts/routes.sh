# Publishes a service under a host name and on a port.

## Deploy
cat >edge.yaml <<'YAML'
apiVersion: rmctl/v1
kind: edge
metadata: {name: edge}
spec: {nodes: edge=yes}
YAML
cat >front.yaml <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: front}
spec:
  jobs:
    - jobName: web
      command: [busybox, httpd, -f, -p, "${node.address}:${port}"]
      files: {index.html: "hello\n"}
      readiness: {tcp: 8201, periodSeconds: 0.5, timeoutSeconds: 30}
      requirements: {requiredCapacity: 0.1, requiredHostPorts: [8201/tcp]}
      routes:
        - {host: app.example.com, certificate: {secret: app}}
        - {listen: 9000/tcp}
YAML
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 365 \
    -subj /CN=app.example.com -addext subjectAltName=DNS:app.example.com -out app.crt -keyout app.key
rmctl secret set app tls.crt <app.crt >/dev/null
rmctl secret set app tls.key <app.key >/dev/null
rmctl label node/box edge=yes >/dev/null
rmctl apply -f edge.yaml
rmctl apply -f front.yaml --wait
retry rmctl wait route/app.example.com route/9000-tcp edge/edge >/dev/null
restarts

## Apply again
rmctl apply -f edge.yaml -f front.yaml --wait
retry curl -fsS --cacert app.crt --resolve app.example.com:443:192.0.2.1 https://app.example.com/
retry curl -fsS http://192.0.2.1:9000/
restarts

## Inspect
rmctl get edges,routes -o name
# A route's generation counts the states in which its bundle happened to see the job. An instance's digest is random.
# The checks appear only with the edge's next report.
rmctl get route/app.example.com -o json | jq 'del(.metadata.generation, .spec.checks, (.. | .observedGeneration?)) | (.spec.instances[]? |= length)'
curl -sS -o /dev/null -w '%{http_code} %{redirect_url}\n' -H 'Host: app.example.com' http://192.0.2.1/cart

## Claim a host name that is taken
sed 's/name: front/name: rival/; s/8201/8202/' front.yaml | rmctl apply -f -

## Move a route to another port
sed s/9000/9001/ front.yaml | rmctl apply -f - --wait
retry curl -fsS http://192.0.2.1:9001/
restarts | grep front

## Delete
rmctl delete -f front.yaml
rmctl wait route/app.example.com route/9001-tcp --for=delete >/dev/null
rmctl delete -f edge.yaml
