"""An elastic pool's manifest for a real server, and a reader for its resources."""

from __future__ import annotations

import json

from tests.support.fleet import Fleet

FLEET = """\
apiVersion: rmctl/v1
kind: pool
metadata: {name: cloud}
spec:
  tiers:
    - name: spot
      kind: aws
      scaleOut: elastic
      region: eu-central-1
      zones: [eu-central-1a]
      launchMode: spot
      maxNodes: 3
      idleSeconds: 2
      machine: {image: ami-12c6146b}
      candidateInstanceTypes:
        - {instanceType: m5.large, totalCapacity: 2, totalCores: 2, memoryMiB: 8192, pricePerHour: 0.1}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: web}
spec:
  pool: cloud
  jobs:
    - {jobName: app, command: [sleep, "1000"], requirements: {requiredCapacity: 1, onRuntimeFailure: avoidSpare}}
    - {jobName: log, command: [sleep, "1000"], requirements: {requiredCapacity: 1, onRuntimeFailure: avoidSpare}}
"""


def get(fleet: Fleet, *args: str):
    return json.loads(fleet.rmctl("get", *args, "-o", "json").out or "{}")
