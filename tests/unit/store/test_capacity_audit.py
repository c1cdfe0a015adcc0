"""The capacity audit reports inconsistencies and repairs incorrect totals."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
from sqlalchemy import update

from rmctl.resources.devices import Booking, Device
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, Inventory, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.store import nodes, pauses, queue, resources
from rmctl.store.capacity import capacity_audit, device_bookings, ledger
from rmctl.store.db.tables import device_bookings as db_device_bookings
from rmctl.store.db.tables import node_scalars, pool_rollup, port_claims
from rmctl.store.maintenance import queue_repair
from rmctl.store.store import Store
from tests.support.builders import a_job_spec, a_pool

CAPACITY = {"vcpu": (4000, 4000), "cores": (4, 4), "memory": (1000, 1000)}
HELD = Allocation("a1", "u1", Ref("job", "b.primary.j", "default"), "i1", "p", "n", 1500, 1, 100, ("80/tcp",))
RUNNING = Instance("u1", "i1", "primary", "n", 1, "ready", pid=7, job="b.primary.j")


@pytest.fixture
def full(store: Store) -> Store:
    """A store with one node, one claim and the matching instance."""

    def write(tx: Any) -> None:
        resources.create(tx, Ref("pool", "p"), a_pool())
        resources.create(tx, Ref("node", "n"), {"pool": "p"})
        ledger.set_capacity(tx, "n", "p", CAPACITY)
        ledger.reserve(tx, HELD)
        nodes.put_facts(tx, NodeFacts("n", "boot", Inventory(4000, 4), tx.now, connected=True))
        nodes.put_instance(tx, RUNNING)

    store.write(write)
    return store


def findings(store: Store, *strays: Instance) -> list[tuple[str, str, str]]:
    with store.read() as tx:
        return [(finding.kind, finding.node, finding.message) for finding in capacity_audit.audit(tx, strays)]


def test_a_process_without_a_job_is_reported(full: Store) -> None:
    stray = Instance("u9", "i9", "primary", "n", 1, "running", pid=9, job="old.primary.j")
    assert findings(full, stray) == [
        ("unowned", "n", "job/old/primary/j is running as i9, pid 9, but its job does not exist (uid u9)")
    ]


def test_a_disconnected_node_is_reported_unless_it_is_abandoned(full: Store) -> None:
    assert findings(full) == []
    full.write(lambda tx: nodes.set_connected(tx, "n", connected=False))
    assert findings(full) == [("unheard", "n", "not checked: its agent is not connected")]

    def abandon(tx: Any) -> None:
        node = resources.get(tx, Ref("node", "n"))
        resources.replace_status(tx, node, node.status.model_copy(update={"given_up": True}))

    full.write(abandon)
    assert findings(full) == []


def test_jobs_without_allocations_and_allocations_without_jobs_are_reported(full: Store) -> None:
    job = a_job_spec("j", pool="p")

    def write(tx: Any) -> None:
        created = resources.create(tx, Ref("job", "b.primary.j", "default"), job)
        nodes.put_instance(tx, Instance(created.uid, "i2", "primary", "n", 2, "ready", pid=8, job="b.primary.j"))
        nodes.put_instance(tx, Instance("u1", "i1", "primary", "n", 1, "exited", job="b.primary.j"))

    full.write(write)
    assert findings(full) == [
        ("idle", "n", "capacity is claimed for job/b/primary/j, which is not running there"),
        ("unclaimed", "n", "job/b/primary/j is running as i2, pid 8, but has no allocation"),
    ]


@pytest.mark.parametrize(("phase", "kinds"), [("backoff", []), ("scheduled", []), ("running", ["idle"])])
def test_an_allocation_may_wait_for_the_next_start_of_its_job(full: Store, phase: str, kinds: list[str]) -> None:
    def write(tx: Any) -> None:
        job = resources.create(tx, Ref("job", "b.primary.j", "default"), a_job_spec("j", pool="p"))
        resources.replace_status(tx, job, job.status.model_copy(update={"phase": phase}))
        ledger.release(tx, "a1")
        nodes.put_instance(tx, replace(RUNNING, state="exited"))
        queue.remove(tx, job.ref)
        ledger.reserve(tx, replace(HELD, uid=job.uid))

    full.write(write)
    assert [kind for kind, _, _ in findings(full)] == kinds


def test_incorrect_totals_are_detected_and_rebuilt_from_the_claims(full: Store) -> None:
    def spoil(tx: Any) -> None:
        tx.write(update(node_scalars).where(node_scalars.c.resource == "vcpu").values(allocated=9000))
        tx.write(update(pool_rollup).values(allocated=1))
        tx.write(update(port_claims).values(allocation="gone"))

    full.write(lambda tx: nodes.put_instance(tx, RUNNING))
    before = findings(full)
    full.write(spoil)
    kinds = {kind for kind, _, _ in findings(full)}
    assert kinds >= {"ledger", "over"}
    assert full.write(capacity_audit.repair) >= 3
    assert findings(full) == before
    assert full.write(capacity_audit.repair) == 0
    with full.read() as tx:
        assert ledger.list_allocations(tx) == (HELD,)
        assert ledger.rollup(tx, "p")["vcpu"] == (4000, 1500)


def test_a_second_hold_preserves_the_original_start_time(store: Store) -> None:
    first = store.write(lambda tx: pauses.hold_effects(tx, "a storm", "ana"))
    again = store.write(lambda tx: pauses.hold_effects(tx, "a flood", "ben"))
    assert (again.since, again.reason, again.by) == (first.since, "a flood", "ben")
    assert [store.write(pauses.resume_effects) for _ in range(2)] == [True, False]


@pytest.mark.req("T28")
def test_a_rebuilt_queue_has_exactly_the_keys_of_all_resources(full: Store) -> None:
    full.write(lambda tx: queue.enqueue(tx, Ref("bundle", "gone", "default")))
    full.write(lambda tx: queue.remove(tx, Ref("pool", "p")))
    assert full.write(queue_repair.rebuild) == (2, 1)
    with full.read() as tx:
        rows = queue.list_all(tx)
    assert {(row.kind, row.name) for row in rows} == {("pool", "p"), ("node", "n")}
    assert all(row.available_at <= tx.now for row in rows)


def test_incorrect_device_bookings_are_detected_and_repaired(full: Store) -> None:
    gpu = Device("gpu-0", "gpu")
    held = Allocation("a2", "u2", HELD.owner, "i2", "p", "n", 0, devices=(Booking("gpu-0", 400),), starts_at=5.0)

    def spoil(tx: Any) -> None:
        device_bookings.set_devices(tx, "n", (gpu,))
        ledger.reserve(tx, held)
        tx.write(update(db_device_bookings).values(units=300, allocation="gone"))

    full.write(spoil)
    assert [message for kind, _, message in findings(full) if kind == "ledger"] == [
        "gpu-0: 300/1000 booked for gone, which does not claim it",
        "gpu-0: 400/1000 claimed by a2, but not booked",
    ]
    assert full.write(capacity_audit.repair) == 2
    assert [finding for finding in findings(full) if finding[0] == "ledger"] == []
