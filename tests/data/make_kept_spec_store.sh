#!/bin/sh
# Writes tests/data/schema-0021: the fleet of schema-0020 plus what 0.5.0 added, as 0.5.0 leaves it.
if [ "${1:-}" != --isolated ]; then
    exec unshare --net --mount --uts "$0" --isolated
fi
release=8907bdf71
. "$(dirname "$0")/release.sh"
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
rmctl get resources -A --all
export_data schema-0021
