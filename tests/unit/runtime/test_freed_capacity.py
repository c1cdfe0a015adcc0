"""Which changes count as freed capacity and enqueue a pool's pending jobs."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.registry import WATCHES
from rmctl.placement import Spare
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.kinds.node import NodeStatus, SpareStatus
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.store import nodes, resources
from rmctl.store.capacity import ledger
from rmctl.store.store import Store
from tests.support.builders import POOL, a_job_entry, a_pool
from tests.support.fake_environment import FakeClock

JOB = Ref("job", "b.primary.web", "default")
SHAPE = {"instanceType": "m5.xlarge", "totalCapacity": 4, "totalCores": 4}
HELD = Allocation("a", "u", Ref("job", "b.primary.other", "default"), "i", "local", "n", 1000)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    opened = Store.open(tmp_path, FakeClock(), WATCHES)
    opened.write(lambda tx: resources.create(tx, POOL, a_pool()))
    opened.write(lambda tx: ledger.set_capacity(tx, "n", "local", {"vcpu": (1000, 1000)}))
    opened.write(lambda tx: ledger.reserve(tx, HELD))
    yield opened
    opened.close()


def a_fleet(store: Store) -> Fleet:
    fleet = Fleet(store)
    fleet.hydrate()
    return fleet


def a_waiting_job(tx):
    return resources.create(tx, JOB, {"pool": "local", "bundle": "b", "role": "primary", "index": 0, **a_job_entry()})


def a_fleet_with_a_waiting_job(store: Store) -> Fleet:
    fleet = a_fleet(store)
    store.write(lambda tx: resources.replace_status(tx, a_waiting_job(tx), JobStatus(phase="pending")))
    return fleet


def test_capacity_freed_in_the_commit_that_makes_a_job_pending_triggers_a_retry(store: Store) -> None:
    """The job's decision predates the release, so it must be enqueued whichever write comes first."""
    fleet = a_fleet(store)

    def both(tx):
        ledger.release(tx, "a")
        resources.replace_status(tx, a_waiting_job(tx), JobStatus(phase="pending"))

    store.write(both)
    assert fleet.backlog("local").is_ready


def test_freed_capacity_without_pending_jobs_enqueues_nothing(store: Store) -> None:
    fleet = a_fleet(store)
    store.write(lambda tx: ledger.release(tx, "a"))
    assert not fleet.backlog("local").is_ready


def test_a_pool_spec_change_triggers_a_retry_but_a_status_change_does_not(store: Store) -> None:
    fleet = a_fleet_with_a_waiting_job(store)
    store.write(lambda tx: resources.replace_status(tx, resources.get(tx, POOL), PoolStatus(node_count=3)))
    assert not fleet.backlog("local").is_ready
    wider = a_pool(maxRestartsPerHour=1)
    store.write(lambda tx: resources.replace(tx, resources.get(tx, POOL), document=wider))
    assert fleet.backlog("local").is_ready


@pytest.mark.req("P37", "PD12")
@pytest.mark.parametrize(
    ("before", "after", "wakes"),
    [
        (("cordoned",), (), True),
        (("cordoned", "dedicated=acme"), ("dedicated=acme",), True),
        (("dedicated=zen",), ("dedicated=acme",), True),
        (("cordoned", "dedicated=acme"), ("cordoned",), True),
        ((), ("cordoned",), False),
        ((), ("dedicated=acme",), False),
        (("cordoned", "unreachable"), ("cordoned",), False),
        (("cordoned",), ("cordoned", "unreachable"), False),
    ],
)
def test_only_relaxing_a_node_restriction_triggers_a_retry(store: Store, before, after, wakes) -> None:
    store.write(lambda tx: resources.create(tx, Ref("node", "n"), {"pool": "local"}))
    for reason in before:
        store.write(lambda tx, reason=reason: ledger.block(tx, "n", reason))
    fleet = a_fleet_with_a_waiting_job(store)

    def change(tx) -> None:
        for reason in set(before) - set(after):
            ledger.unblock(tx, "n", reason)
        for reason in set(after) - set(before):
            ledger.block(tx, "n", reason)

    old_node = fleet.view.node("n")
    assert old_node is not None
    store.write(change)
    new_node = fleet.view.node("n")
    assert new_node is not None
    assert set(new_node.no_schedule) == set(after)
    assert fleet.backlog("local").is_ready is wakes


@pytest.mark.parametrize(("provider", "wakes"), [("aws", True), ("agent", False)])
def test_deleting_a_cloud_node_triggers_a_retry(store: Store, provider, wakes) -> None:
    """Its tier may have been at `maxNodes`, or its pool at its spending limit."""
    document = {"pool": "local", "provider": provider}
    node = store.write(lambda tx: resources.create(tx, Ref("node", "m"), document))
    fleet = a_fleet_with_a_waiting_job(store)
    store.write(lambda tx: resources.request_deletion(tx, node))
    assert fleet.backlog("local").is_ready is wakes


@pytest.mark.req("F30")
def test_a_node_without_a_tier_belongs_to_the_fixed_tier(store: Store) -> None:
    """This holds even if another tier is listed first, or the pool's tiers change later."""
    cloud = {"name": "cloud", "kind": "aws", "scaleOut": "elastic", "candidateInstanceTypes": [SHAPE]}
    racks = {"name": "racks", "kind": "local-servers", "scaleOut": "fixed"}
    fleet = a_fleet(store)
    store.write(lambda tx: resources.create(tx, Ref("node", "n"), {"pool": "local"}))
    node = fleet.view.node("n")
    assert node is not None
    assert (node.tier, node.cloud) == ("local", "local-servers")
    store.write(lambda tx: resources.replace(tx, resources.get(tx, POOL), document={"tiers": [cloud, racks]}))
    node = fleet.view.node("n")
    assert node is not None
    assert (node.tier, node.cloud) == ("racks", "local-servers")


def test_a_node_is_a_spare_until_it_runs_a_job(store: Store) -> None:
    fleet = a_fleet(store)
    spare = {"reservedFor": ["live"], "exclusive": True}
    store.write(lambda tx: resources.create(tx, Ref("node", "s"), {"pool": "local", "spare": spare}))
    node = fleet.view.node("s")
    assert node is not None
    assert (node.spare, node.unconsumed_spare) == (Spare(("live",), exclusive=True), True)
    consumed = NodeStatus(spare=SpareStatus(consumed=True))
    store.write(lambda tx: resources.replace_status(tx, resources.get(tx, Ref("node", "s")), consumed))
    node = fleet.view.node("s")
    assert node is not None
    assert not node.unconsumed_spare


@pytest.mark.req("F393")
def test_a_restarted_server_rebuilds_the_same_fleet_view(store: Store) -> None:
    """Compares an incrementally updated view with a freshly loaded view."""
    fleet = a_fleet(store)
    store.write(lambda tx: resources.create(tx, Ref("node", "n"), {"pool": "local"}))
    store.write(lambda tx: ledger.release(tx, "a"))
    store.write(lambda tx: ledger.reserve(tx, replace(HELD, id="b", instance="i2")))
    after = a_fleet(store)
    assert after.view.claim("b") is not None
    assert after.view == fleet.view


def test_a_node_is_unheard_until_its_agent_connects_to_the_new_server(store: Store) -> None:
    def connect(name: str) -> None:
        store.write(
            lambda tx: nodes.put_facts(tx, NodeFacts(name, "boot", Inventory(4000, 4), tx.now, 1, connected=True))
        )

    for name in ("a", "b"):
        store.write(lambda tx, name=name: resources.create(tx, Ref("node", name), {"pool": "local"}))
        connect(name)
    store.write(nodes.restart_clocks)
    fleet = a_fleet(store)
    assert fleet.unconnected_nodes("local") == ({"a", "b"}, True)
    connect("a")
    assert fleet.unconnected_nodes("local") == ({"b"}, False)
    assert fleet.unconnected_nodes("other") == (frozenset(), False)
    connect("b")
    assert fleet.unconnected_nodes("local") == (frozenset(), False)
