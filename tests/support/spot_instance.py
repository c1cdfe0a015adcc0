"""A spot tier's manifest, and an instance that boots from its user data."""

from __future__ import annotations

from rmctl.agent.notices import ENDPOINT_VARIABLE
from rmctl.cli.demo.instances import read_user_data
from tests.support.first_boot import Instance
from tests.support.fleet import Fleet
from tests.support.metadata_service import MetadataServer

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
      machine:
        image: ami-12c6146b
        setup: echo RMCTL_AGENT_FLAGS=--capacity 2 --no-gpus --label from=setup >>/etc/rmctl/agent.env
      candidateInstanceTypes:
        - {instanceType: m5.large, totalCapacity: 2, totalCores: 2, memoryMiB: 1024, pricePerHour: 0.1}
---
apiVersion: rmctl/v1
kind: bundle
metadata: {name: web}
spec:
  pool: cloud
  jobs:
    - {jobName: app, command: [sleep, "1000"], requirements: {requiredCapacity: 1, onRuntimeFailure: avoidSpare}}
"""


def boot(fleet: Fleet, user_data: str, metadata: MetadataServer) -> str:
    """Runs the user data and starts the agent as its systemd unit would. Returns the node name."""
    name = read_user_data(user_data).node
    assert [read_user_data(user_data, index).flags[-1] for index in (0, 256)] == ["127.1.0.1", "127.1.1.1"]
    instance = Instance(fleet.directory / name)
    assert instance.boot(user_data)[0] == 0
    flags, environment = instance.agent()
    fleet.environment |= {"RM_AGENTS": environment["RM_AGENTS"], ENDPOINT_VARIABLE: metadata.url}
    fleet.joined(name, environment["RM_JOIN_TOKEN"], *flags)
    return name
