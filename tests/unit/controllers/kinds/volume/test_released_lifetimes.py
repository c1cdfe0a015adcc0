"""The fleet that 0.7.0 left behind goes on under the default that keeps volumes."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.cloud.provider_requests import MachineRequest
from rmctl.controllers.fleet.upgrades.lifetime_upgrade import enqueue_existing_volumes
from rmctl.controllers.fleet.volumes.lookup import copy_ref
from rmctl.controllers.providers.machines.cloud import FLEET_TAG, NODE_TAG
from rmctl.resources.names import Ref
from rmctl.store import nodes, resources
from rmctl.store.auth import node_credentials
from tests.support.cloud_stage import FLEET, REGIONS
from tests.support.copies import FakeCopy
from tests.support.elastic_fleet import DRIVERS, Agent, ElasticFleet
from tests.support.released_data import forgetting_kinds, unpack
from tests.support.shop_volume import doctor

pytestmark = pytest.mark.slow


class UpgradedFleet(ElasticFleet):
    """Only the cloud instances reconnect."""

    default_regions = REGIONS

    def _start_server(self) -> None:
        with closing(sqlite3.connect(self._directory / "state.db")) as database:
            self.clock.time = database.execute("SELECT max(at) FROM changes").fetchone()[0]
        super()._start_server()
        self.store.write(enqueue_existing_volumes)

    def reconnect(self, node: Any) -> None:
        """Give the mock provider the node's instance, under its stored ID, and connect its agent."""
        fields = {"node": node.name, "pool": node.spec.pool, "tier": node.spec.tier, "region": REGIONS["aws"]}
        request = MachineRequest(**fields, instance_type="m5.large", image="ami-12c6146b")
        machine_id = node.status.provider_id.partition("/")[2]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("moto.ec2.models.instances.random_instance_id", lambda: machine_id)
            self._client.launch(node.name, request, {FLEET_TAG: FLEET, NODE_TAG: node.name})
        machine = self.cloud.instances[machine_id]
        self._booted.add(machine_id)
        credential = f"the-credential-of-{node.name}-which-is-long-enough"
        self.store.write(lambda tx: node_credentials.issue_node(tx, credential, node.name))
        with self.store.read() as tx:
            facts, instances = nodes.facts(tx, node.name), nodes.list_instances(tx, node=node.name)
        agent = Agent(self, node.name, "", replace(facts.inventory, drivers=DRIVERS), machine, reports=1000)
        agent.instances = {instance.id: instance for instance in instances}
        for volume in self.list("volume"):
            if volume.node == node.name:
                copy = volume.status.current
                agent.copies.by_name[copy.name] = FakeCopy(copy_ref(volume, copy), "current", opened=True)
        self._connect(agent)

    def in_media(self, kind: str, name: str) -> Any:
        with self.store.read() as tx:
            return resources.get(tx, Ref(kind, name, "media"))


@pytest.fixture
def fleet(tmp_path: Path, clouds) -> Iterator[UpgradedFleet]:
    with forgetting_kinds():
        fleet = UpgradedFleet(unpack("schema-0025", tmp_path / "data"), clouds)
        for node in fleet.list("node"):
            if node.spec.provider == "aws":
                fleet.reconnect(node)
        yield fleet
        fleet.store.close()


def test_a_channel_on_spot_survives_two_reclaims_and_a_training_releases_its_instance(fleet: UpgradedFleet) -> None:
    def channel() -> Any:
        return fleet.in_media("job", "live.primary.main").status

    fleet.advance(2)
    volumes = {volume.name: volume.is_persistent for volume in fleet.list("volume") if volume.project == "media"}
    assert volumes == {
        "ledger.primary.main.data": True,
        "live.primary.main.segments": False,
        "training.primary.main.checkpoints": False,
    }
    assert "run `rmctl -n media migrate volume/live/primary/main/segments`" in doctor(fleet)[0]
    for _ in range(2):
        before = channel().node
        fleet.cloud.end(fleet.agents[before].machine.id, "RECLAIMED")
        fleet.advance(120, step=5)
        assert (channel().phase, channel().node in (None, before)) == ("running", False), channel().conditions[0]

    machine = fleet.agents[fleet.in_media("volume", "training.primary.main.checkpoints").node].machine
    fleet.write(lambda tx: resources.request_deletion(tx, resources.get(tx, Ref("bundle", "training", "media"))))
    fleet.advance(3700, step=100)
    assert machine.ended
