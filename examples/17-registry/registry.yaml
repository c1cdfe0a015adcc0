# The stock registry, for `rmctl apply --build`. It checks passwords itself, so its host port is protected too.
# Change the host name, and set the users first:
#
#   htpasswd -nB deploy | rmctl secret set registry users
#   rmctl apply -f registry.yaml --wait
apiVersion: rmctl/v1
kind: bundle
metadata:
  name: registry
  annotations: {rmctl/expect: Ready}
spec:
  volumes: [images]
  jobs:
    - jobName: registry
      image: docker.io/library/registry:2
      command: [registry, serve, /rmctl/config.yml]
      files:
        users: {secret: registry, key: users}
        # There is no cache, which would still list the layers that prune.sh has removed.
        config.yml: |
          version: 0.1
          log: {level: warn}
          http: {addr: ":5000", relativeurls: true}
          storage: {filesystem: {rootdirectory: /var/lib/registry}}
          auth: {htpasswd: {realm: registry, path: /rmctl/users}}
      container: {volumes: {/var/lib/registry: images}, init: true}
      readiness: {http: /}
      requirements: {requiredCapacity: 0.1, requiredHostPorts: ["5000/tcp"]}
      routes: [{host: registry.example.com}]
