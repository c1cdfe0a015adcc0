# A visitor counter with PostgreSQL, served over HTTPS. It requires an edge (see docs/traffic.md), a node with Docker or
# Podman for the database, and psql on the nodes. Replace the host name with one that resolves to your edge, and try:
#
#   rmctl secret set visits password
#   rmctl apply -f app.yaml --wait
#   rmctl get routes
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: visits
  annotations: {rmctl/expect: Ready}
spec:
  volumes: [pg]
  jobs:
    - jobName: db
      image: postgres:17
      secretEnv: {POSTGRES_PASSWORD: {secret: visits, key: password}}
      container: {volumes: {/var/lib/postgresql/data: pg}}
      readiness: {exec: [pg_isready, -h, 127.0.0.1]}
      requirements: {requiredHostPorts: [5432/tcp]}
    - jobName: web
      count: 2
      command: [python3, app.py, "${node.address}", "${port}"]
      files: {app.py: {from: app.py}}
      env: {PGHOST: "${job.db.address}", PGPORT: "${job.db.port}", PGUSER: postgres}
      secretEnv: {PGPASSWORD: {secret: visits, key: password}}
      after: {db: ready}
      readiness: {http: /healthz}
      requirements: {requiredHostPorts: [8401+/tcp]}
      routes: [{host: app.example.com}]
