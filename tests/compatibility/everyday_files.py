"""The manifests that the everyday commands are run on."""

from __future__ import annotations

SITE = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: site, annotations: {owner: web-team}}
spec:
  jobs:
    - jobName: web
      command: [sh, -c, 'cat greeting; echo; touch started; exec sleep 1000']
      files: {greeting: hello, assets: {from: assets}}
      secretEnv: {TOKEN: {secret: api, key: token}}
      readiness: {exec: [test, -e, started], periodSeconds: 0.2}
      requirements: {requiredCapacity: 0.1}
"""
FILES = {
    "site.yaml": SITE,
    "changed.yaml": SITE.replace("hello", "goodbye"),
    "invalid.yaml": SITE.replace("command:", "comand:"),
    "assets/index.html": "index\n",
    "plain/compose.yaml": 'name: cmp\nservices:\n  w: {image: "busybox:1", command: sleep 9}\n',
    "shop/compose.yaml": """\
services:
  db: {image: "postgres:17", volumes: ["pg:/data", "cache:/cache", /scratch], ports: ["31000-31040:1000-1040/udp"]}
volumes: {pg: {name: shop-data}, cache: {}}
""",
}
