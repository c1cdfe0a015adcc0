# Sourced after release.sh. Starts the fleet of volume_fleet.sh, and adds a drill, route options and metered usage.

. "$data/volume_fleet.sh"

tar -c -C / --dereference bin/busybox | podman import --change 'VOLUME /state' - registry.example/stateful:1
printf 'not a real login' | rmctl secret set staff ana -p wiki
printf 'not a real password' | rmctl secret set backups password -p wiki
certify wiki.example.com
rmctl secret set lan tls.crt -p wiki <wiki.example.com.crt
rmctl secret set lan tls.key -p wiki <wiki.example.com.key
rmctl patch pool/default --patch '{"spec": {"queue": {"fairShare": true, "halfLifeHours": 24}}}'
rmctl apply -f - <<'YAML'
apiVersion: rmctl/v1
kind: bundle
metadata: {name: wiki, project: wiki}
spec:
  pool: default
  volumes: [pages]
  persistentVolumes: true
  jobs:
    - jobName: db
      image: registry.example/stateful:1
      command: [/bin/busybox, sh, -c, 'trap exit TERM; echo page >>/data/pages; /bin/busybox sleep 100000 & wait']
      container: {volumes: {/data: pages}, cpuLimit: 0.5, pidsLimit: 64}
      requirements: {requiredCapacity: 0.1}
    - jobName: web
      command: [busybox, httpd, -f, -p, "${node.address}:${port}"]
      files: {index.html: wiki}
      nodeSelector: edge=yes
      drainSeconds: 5
      readiness: {http: /, headers: {Host: wiki.example.com}}
      requirements: {requiredCapacity: 0.1, requiredHostPorts: ["28301/tcp"]}
      routes:
        - {host: wiki.example.com, certificate: {secret: lan}, basicAuth: {secret: staff}, errorPage: Back soon}
        - {host: docs.example.com, tls: false, path: /wiki, holdSeconds: 5}
        - {host: old.example.com, tls: false, redirect: wiki.example.com}
---
apiVersion: rmctl/v1
kind: volume
metadata: {name: wiki/pages, project: wiki}
spec:
  backup:
    to: /srv/backups
    secret: backups
    schedule: {cron: "0 3 1 7 *"}
    verify: {schedule: {cron: "0 5 1 7 *"}, command: [/bin/busybox, test, -s, /data/pages]}
YAML
rmctl wait bundle/wiki route/wiki.example.com route/old.example.com -p wiki --timeout 5m
rmctl volume backup wiki/pages -p wiki
rmctl volume restore wiki/pages -p wiki --verify-only
rmctl run -p wiki --pool default --name index --cpu 0.1 --array 0-1 --keep 24h -- sleep 3
# The server stores usage periodically.
until "$python" -c 'import sqlite3, sys
sys.exit(not sqlite3.connect(sys.argv[1]).execute("SELECT 1 FROM project_usage").fetchall())' "$work/data/state.db"; do
    sleep 1
done
