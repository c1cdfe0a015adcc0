# Sourced after release.sh. Starts the fleet of drill_fleet.sh, and adds a job that keeps its spec, in a reservation.

. "$data/drill_fleet.sh"

printf 'TOKEN=not a real token' | rmctl secret set env --from-env-file - -p blog
rmctl reserve mine --cpu 0.2 --holder blog --preempts -p blog
cat >blog.yaml <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: blog, project: blog}
spec:
  pool: default
  jobs:
    - jobName: web
      command: [busybox, httpd, -f, -p, "${node.address}:${port}"]
      files: {index.html: blog}
      secretEnvFrom: env
      readiness: {http: /}
      unhealthyAfterSeconds: 60
      requirements: {requiredCapacity: 0.1, requiredHostPorts: ["28401/tcp"]}
      routes:
        - host: blog.example.com
          tls: false
          path: /blog
          stripPrefix: true
          allowFrom: [192.0.2.0/24]
          responseHeaders: {X-Frame-Options: DENY}
YAML
rmctl apply -f blog.yaml --wait
# This update cannot start, so the job keeps the spec that it runs.
sed 's/requiredCapacity: 0.1/requiredCapacity: 64/' blog.yaml | rmctl apply -f -
rmctl wait job/blog/web -p blog --for='jsonpath={.status.keptGeneration}'
rmctl get routes -p blog -o name | { read -r route && rmctl wait "$route" -p blog; }
