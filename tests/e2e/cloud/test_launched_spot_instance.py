"""A spot instance whose agent is started by its user data reacts to notices from its metadata service."""

from __future__ import annotations

import pytest

from rmctl.agent.notices import ENDPOINT_VARIABLE
from rmctl.cli.demo.instances import read_user_data
from tests.e2e.cloud.test_elastic_pools import get
from tests.support.cloud_servers import launches
from tests.support.first_boot import Instance
from tests.support.fleet import Fleet
from tests.support.metadata_service import MetadataServer, metadata_service
from tests.support.waiting import until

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
FAR_FUTURE = "2100-01-01T00:00:00Z"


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


def runs_on(fleet: Fleet, node: str) -> bool:
    status = get(fleet, "job/web/primary/app")["status"]
    return (status.get("node"), status["phase"]) == (node, "running")


@pytest.mark.req("F410")
def test_a_job_moves_off_a_launched_spot_instance_after_an_interruption_notice(cloud):
    fleet, site = cloud
    with metadata_service() as reclaimed, metadata_service() as unaffected:
        assert fleet.rmctl("apply", "-f", "-", stdin=FLEET).code == 0
        first = boot(fleet, until(lambda: launches(site))[0], reclaimed)
        until(lambda: runs_on(fleet, first))
        assert get(fleet, f"node/{first}")["metadata"]["labels"]["from"] == "setup"

        reclaimed.interrupt(FAR_FUTURE)
        second = boot(fleet, until(lambda: launches(site)[1:])[0], unaffected)
        until(lambda: runs_on(fleet, second))
        until(lambda: get(fleet, f"interruption/{first}")["status"].get("movedJobs") == ["web/primary/app"])
        notice = get(fleet, f"interruption/{first}")["spec"]
        assert (notice["source"], notice["deadline"]) == ("agent", FAR_FUTURE)
