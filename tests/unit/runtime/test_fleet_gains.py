"""Gains of room: what wakes the jobs of a pool that wait, and what does not."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.fleet.waker import MOST_WOKEN, Waker, wake
from rmctl.controllers.registry import WATCHES
from rmctl.placement import Spare
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.kinds.node import NodeStatus, SpareStatus
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.store import nodes, queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.store import Store
from tests.support.builders import POOL, a_job_entry, a_pool
from tests.support.fake_environment import Clocked
from tests.support.queue_keys import take_due

JOB = Ref("job", "b.primary.web", "default")
SHAPE = {"instanceType": "m5.xlarge", "totalCapacity": 4, "totalCores": 4}
HELD = Allocation("a", "u", Ref("job", "b.primary.other", "default"), "i", "local", "n", 1000)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    opened = Store.open(tmp_path, Clocked(), WATCHES)
    opened.write(lambda tx: resources.create(tx, POOL, a_pool()))
    opened.write(lambda tx: ledger.set_room(tx, "n", "local", {"vcpu": (1000, 1000)}))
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
    fleet.gained.clear()
    return fleet


def test_room_given_back_in_the_commit_that_lets_a_job_wait_is_a_gain_for_it(store: Store) -> None:
    """The job decided on the room before, so whichever of the two writes comes first it must be woken."""
    fleet = a_fleet(store)

    def both(tx):
        ledger.release(tx, "a")
        resources.replace_status(tx, a_waiting_job(tx), JobStatus(phase="pending"))

    store.write(both)
    assert fleet.gained == {"local"}


def test_a_gain_wakes_the_urgent_first_whoever_has_waited_longest(store: Store) -> None:
    """The oldest is woken even behind more urgent ones than a gain wakes, and does not go before them."""

    def wait_(tx, name, since, **spec):
        ref = Ref("job", f"b.primary.{name}", "default")
        document = {"pool": "local", "bundle": "b", "role": "primary", "index": 0, **a_job_entry(name), **spec}
        job = resources.create(tx, ref, document)
        resources.replace_status(tx, job, JobStatus(phase="pending", waiting_since=since))

    def take_all(tx):
        refs = [Ref("job", row.name, row.project) for row in queue.list_all(tx) if row.kind == "job"]
        for ref in refs:
            queue.remove(tx, ref)
        return [ref.name.rpartition(".")[2] for ref in refs]

    def many(tx):
        wait_(tx, "patient", 1.0)
        for number in range(MOST_WOKEN):
            wait_(tx, f"urgent-{number}", 2.0 + number, priority=10)
        wait_(tx, "late", 99.0)

    fleet = a_fleet(store)
    store.write(many)
    store.write(take_all)
    store.write(lambda tx: ledger.release(tx, "a"))
    waker, woken = Waker(fleet, Clocked()), []
    for _ in range(3):
        store.write(waker.run)
        woken += store.write(take_all)
    assert woken == [*(f"urgent-{number}" for number in range(MOST_WOKEN)), "patient"]


def test_who_is_woken_together_is_served_in_that_order_whatever_the_queue_held_before(store: Store) -> None:
    jobs = [Ref("job", f"b.primary.{name}", "default") for name in ("late", "middle", "urgent")]
    store.write(lambda tx: [queue.enqueue(tx, ref, tx.now + 30) for ref in jobs])
    store.write(lambda tx: wake(tx, jobs[::-1], []))
    claims = store.write(take_due)
    assert [claim.ref for claim in claims if claim.ref.kind == "job"] == jobs[::-1]


def test_room_that_nobody_waits_for_wakes_nobody(store: Store) -> None:
    fleet = a_fleet(store)
    store.write(lambda tx: ledger.release(tx, "a"))
    assert fleet.gained == set()


def test_the_gauges_of_a_pool_are_no_gain_of_room(store: Store) -> None:
    fleet = a_fleet_with_a_waiting_job(store)
    store.write(lambda tx: resources.replace_status(tx, resources.get(tx, POOL), PoolStatus(node_count=3)))
    assert fleet.gained == set()
    wider = a_pool(maxRestartsPerHour=1)
    store.write(lambda tx: resources.replace(tx, resources.get(tx, POOL), document=wider))
    assert fleet.gained == {"local"}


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
def test_a_node_that_opens_to_somebody_wakes_and_one_that_closes_wakes_nobody(
    store: Store, before, after, wakes
) -> None:
    store.write(lambda tx: resources.create(tx, Ref("node", "n"), {"pool": "local"}))
    for reason in before:
        store.write(lambda tx, reason=reason: ledger.block(tx, "n", reason))
    fleet = a_fleet_with_a_waiting_job(store)

    def change(tx) -> None:
        for reason in set(before) - set(after):
            ledger.unblock(tx, "n", reason)
        for reason in set(after) - set(before):
            ledger.block(tx, "n", reason)

    seen = fleet.view.node("n")
    assert seen is not None
    store.write(change)
    now = fleet.view.node("n")
    assert now is not None
    assert set(now.no_schedule) == set(after)
    assert ("local" in fleet.gained) is wakes


@pytest.mark.parametrize(("provider", "wakes"), [("aws", True), ("agent", False)])
def test_a_machine_that_leaves_wakes_the_jobs_that_wait_for_another_one(store: Store, provider, wakes) -> None:
    """Its tier may have had all of its machines, or its pool may have spent all that it may."""
    document = {"pool": "local", "provider": provider}
    node = store.write(lambda tx: resources.create(tx, Ref("node", "m"), document))
    fleet = a_fleet_with_a_waiting_job(store)
    store.write(lambda tx: resources.request_deletion(tx, node))
    assert ("local" in fleet.gained) is wakes


@pytest.mark.req("F30")
def test_a_node_that_names_no_tier_is_placed_on_as_part_of_the_fixed_one(store: Store) -> None:
    """Also where another tier comes first, and where the pool's tiers change later."""
    cloud = {"name": "cloud", "kind": "aws", "scaleOut": "elastic", "candidateInstanceTypes": [SHAPE]}
    racks = {"name": "racks", "kind": "local-servers", "scaleOut": "fixed"}
    fleet = a_fleet(store)
    store.write(lambda tx: resources.create(tx, Ref("node", "n"), {"pool": "local"}))
    shown = fleet.view.node("n")
    assert shown is not None
    assert (shown.tier, shown.cloud) == ("local", "local-servers")
    store.write(lambda tx: resources.replace(tx, resources.get(tx, POOL), document={"tiers": [cloud, racks]}))
    shown = fleet.view.node("n")
    assert shown is not None
    assert (shown.tier, shown.cloud) == ("racks", "local-servers")


def test_a_spare_is_one_until_it_has_taken_a_job(store: Store) -> None:
    fleet = a_fleet(store)
    spare = {"reservedFor": ["live"], "exclusive": True}
    store.write(lambda tx: resources.create(tx, Ref("node", "s"), {"pool": "local", "spare": spare}))
    shown = fleet.view.node("s")
    assert shown is not None
    assert (shown.spare, shown.unconsumed_spare) == (Spare(("live",), exclusive=True), True)
    taken = NodeStatus(spare=SpareStatus(consumed=True))
    store.write(lambda tx: resources.replace_status(tx, resources.get(tx, Ref("node", "s")), taken))
    shown = fleet.view.node("s")
    assert shown is not None
    assert not shown.unconsumed_spare


@pytest.mark.req("F393")
def test_the_next_server_plans_with_the_same_claims(store: Store) -> None:
    """The view of a server that has followed every change, and that of one that starts now."""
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
    assert fleet.unheard_nodes("local") == ({"a", "b"}, True)
    connect("a")
    assert fleet.unheard_nodes("local") == ({"b"}, False)
    assert fleet.unheard_nodes("other") == (frozenset(), False)
    connect("b")
    assert fleet.unheard_nodes("local") == (frozenset(), False)
