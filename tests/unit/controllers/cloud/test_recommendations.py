"""Repeated rebalance recommendations are reported by the pool and move launches to another tier."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.fleet import interruptions
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.interruption import InterruptionController
from rmctl.controllers.kinds.pool import PoolController
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources import conditions
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.capacity import machines
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.builders import POOL
from tests.support.fake_environment import FakeClock
from tests.support.queue_keys import commit_decision

SHAPE = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2}
TIER = {"kind": "aws", "scaleOut": "elastic", "region": "eu-central-1", "candidateInstanceTypes": [SHAPE]}


class Cloud:
    def __init__(self, directory: Path) -> None:
        self.clock = FakeClock()
        self.store = Store.open(directory, self.clock, WATCHES)

    def add_pool(self, *tiers: str) -> None:
        self.store.write(lambda tx: resources.create(tx, POOL, {"tiers": [{**TIER, "name": name} for name in tiers]}))

    def recommend_leaving(self, node: str) -> None:
        def write(tx: Tx) -> None:
            resources.create(tx, Ref("node", node), {"pool": POOL.name, "tier": "spot", "provider": "aws"})
            interruptions.record(tx, node, {"kind": "rebalance"})

        self.store.write(write)
        assert POOL in self.reconcile(Ref("interruption", node), InterruptionController()).enqueue
        self.reconcile(POOL, PoolController())

    def reconcile(self, ref: Ref, controller: Any) -> Decision:
        with self.store.read() as tx:
            resource = resources.get(tx, ref)
            view = controller.observe(resource, FleetReader(tx, Fleet(self.store), 0.0))
        decision: Decision = controller.decide(resource, view, Facts(self.clock.time))
        self.store.write(lambda tx: commit_decision(tx, resource, decision))
        return decision

    def state(self) -> tuple[str | None, list[str]]:
        """The Churn message if the condition is True, and the tiers that are being avoided."""
        with self.store.read() as tx:
            churn = conditions.find(resources.get(tx, POOL).status.conditions, "Churn")
            avoided = [place.tier for place in machines.list_unavailable(tx, POOL.name)]
        return (churn.message if churn is not None and churn.status == "True" else None), avoided


@pytest.fixture
def cloud(tmp_path: Path) -> Iterator[Cloud]:
    cloud = Cloud(tmp_path)
    yield cloud
    cloud.store.close()


@pytest.mark.parametrize(("tiers", "avoided"), [(("spot", "od"), ["spot"]), (("spot",), [])])
def test_a_second_recommendation_is_churn_and_spills_to_the_next_tier(cloud: Cloud, tiers: Any, avoided: Any) -> None:
    cloud.add_pool(*tiers)
    cloud.recommend_leaving("m1")
    assert cloud.state() == (None, [])
    cloud.clock.time += 60
    cloud.recommend_leaving("m2")
    assert cloud.state() == ("2 rebalance recommendations in the last hour: m1, m2", avoided)
    cloud.clock.time += 3540
    cloud.reconcile(POOL, PoolController())
    assert cloud.state() == (None, [])
