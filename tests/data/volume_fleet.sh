# Sourced after release.sh. Starts the fleet of full_fleet.sh, and adds volumes, backups, routes and a personal job.
#
# Requires root, Podman, busybox, restic, HAProxy, nginx, pebble and openssl. The caller must have its own network, mount
# and UTS namespaces, so the machine gains no account or host name. No node is an owner node, so the personal job is
# still queued.

hostname head
busybox ip link set lo up
mount -t tmpfs tmpfs /srv
mount -t tmpfs tmpfs /run
mkdir /srv/backups /srv/engine /run/lock /run/rmctl
extend() {
    { cat "$1" && echo "$2"; } >"/srv/${1##*/}"
    mount --bind "/srv/${1##*/}" "$1"
}
extend /etc/passwd 'ana:x:2001:2001::/home/ana:/bin/sh'
extend /etc/group 'lab:x:2001:ana'
extend /etc/hosts '127.0.0.1 head app.example.com'

export CONTAINERS_CONF=/srv/containers.conf CONTAINERS_STORAGE_CONF=/srv/storage.conf
cat >$CONTAINERS_CONF <<'TOML'
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1000:1000"]
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
lock_type = "file"
[network]
network_config_dir = "/srv/engine/networks"
TOML
printf '[storage]\ndriver = "vfs"\ngraphroot = "/srv/engine/graph"\nrunroot = "/srv/engine/run"\n' >$CONTAINERS_STORAGE_CONF
tar -c -C / --dereference bin/busybox | podman import - registry.example/busybox:1
podman system service --time 0 unix:///srv/engine.sock &
mocks="$mocks $!"

certify() {
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 3650 \
        -subj "/CN=$1" -addext "subjectAltName=DNS:$1" -out "$1.crt" -keyout "$1.key"
}
certify localhost
certify lan.example.com
echo '{"pebble": {"listenAddress": "127.0.0.1:14000", "httpPort": 80,
    "certificate": "localhost.crt", "privateKey": "localhost.key"}}' >pebble.json
PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 pebble -config pebble.json >/dev/null &
mocks="$mocks $!"

printf 'not a real password' >/srv/password
cat >>server.toml <<'TOML'
http = ["127.0.0.1:28103"]
members = "lab"
backup = {to = "/srv/backups/server", passwordFile = "/srv/password", keep = {daily = 7}}
TOML
. "$data/full_fleet.sh"

start_agent vault 127.0.0.14 --engine unix:/srv/engine.sock --share /srv/backups --resource licenses=4
rmctl label node/vault edge=yes
rmctl secret set backups password -p shop </srv/password
rmctl secret set lan tls.crt -p shop <lan.example.com.crt
rmctl secret set lan tls.key -p shop <lan.example.com.key
rmctl apply -f - <<YAML
apiVersion: rmctl/v1
kind: edge
metadata: {name: edge}
spec:
  nodes: edge=yes
  acme:
    email: ops@example.org
    agreeToTerms: true
    directory: https://localhost:14000/dir
    caCertificate: "$(sed -z 's/\n/\\n/g' localhost.crt)"
YAML
rmctl apply -f - <<'YAML'
apiVersion: rmctl/v1
kind: address
metadata: {name: spare}
spec: {ip: 192.0.2.100, project: shop}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: front, project: shop}
spec:
  pool: default
  jobs:
    - jobName: web
      command: [busybox, httpd, -f, -p, "${node.address}:${port}"]
      requirements: {requiredCapacity: 0.1, requiredHostPorts: ["28201/tcp"], requiredResources: {licenses: 3}}
      routes: [{host: app.example.com}, {host: lan.example.com, certificate: {secret: lan}}, {listen: 5432/tcp}]
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: store, project: shop}
spec:
  pool: default
  volumes: [orders]
  persistentVolumes: true
  jobs:
    - jobName: db
      image: registry.example/busybox:1
      command: [/bin/busybox, sh, -c, 'trap exit TERM; echo row >>/data/rows; /bin/busybox sleep 100000 & wait']
      container: {volumes: {/data: orders, /cache: cache}}
      requirements: {requiredCapacity: 0.1}
---
apiVersion: rmctl/v1
kind: volume
metadata: {name: store/orders, project: shop}
spec:
  backup: {to: /srv/backups, secret: backups, schedule: {cron: "0 3 1 7 *"}, keep: {daily: 7, weekly: 4}}
YAML
rmctl wait bundle/store bundle/front -p shop --timeout 5m
rmctl wait route/app.example.com route/lan.example.com route/5432-tcp -p shop --timeout 5m

# The restore leaves a retired copy.
rmctl volume backup store/orders -p shop
rmctl volume restore store/orders -p shop --yes
rmctl wait bundle/store -p shop --timeout 5m
rmctl volume backup store/orders -p shop

member=$(rmctl config token ana --role member)
as_member() {
    (cd /srv && user_token=$member && rmctl --server http://127.0.0.1:28103 -p user--ana "$@")
}
printf 'not a real license' | as_member secret set solver license
as_member run --pool default --name train --time 1h --detach -- sleep 100000
rmctl wait job/train/primary/run -p user--ana --for=create
rmctl wait job/train/primary/run -p user--ana --for='jsonpath={.status.conditions[0].reason}'
rmctl wait node-service/disks
