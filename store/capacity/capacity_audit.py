"""The capacity audit: compares the sums of the ledger with its allocations, and those with what agents run."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from sqlalchemy import delete, select, update
from sqlalchemy.dialects.sqlite import insert

from rmctl.resources.canonical_json import Document
from rmctl.resources.names import shown
from rmctl.resources.records.agent_report import Instance
from rmctl.store import nodes, resources
from rmctl.store.capacity import device_bookings, ledger, windows
from rmctl.store.db.tables import effects, node_scalars, pool_rollup, port_claims
from rmctl.store.db.tables import resources as resources_table
from rmctl.store.db.transaction import Tx
from rmctl.store.effects import OPEN

IDLE_PHASES = ("backoff", "scheduled")


@dataclass(frozen=True)
class Finding:
    """`kind` is one of:

    - ledger: a sum is wrong
    - over: more is claimed than the node has
    - unowned: a process runs without a job
    - unclaimed: a job runs without an allocation
    - idle: there is an allocation for a job that does not run
    - unheard: the agent is not connected, so that nothing is known of the jobs on its node
    - start: after a restore, a job will be started that may have run since the backup
    - remove: after a restore, a node will remove a job that the backup lacks
    """

    kind: str
    node: str
    message: str

    def document(self) -> Document:
        return {"kind": self.kind, "node": self.node, "message": self.message}


def audit(tx: Tx, strays: Iterable[Instance] = ()) -> tuple[Finding, ...]:
    """All findings by kind and node. `strays` are reported instances that the store does not know."""
    found = [*_sums(tx), *_over(tx), *_instances(tx, strays), *_idle(tx), *_unheard(tx)]
    return tuple(sorted(dict.fromkeys(found), key=lambda finding: (finding.kind, finding.node, finding.message)))


def repair(tx: Tx) -> int:
    """Recompute all sums from the allocations, which stay as they are. Returns how many sums were wrong."""
    wrong = list(_sums(tx))
    if not wrong:
        return 0
    claimed = _sum_claims(tx)
    for row in tx.execute(select(node_scalars)).all():
        true = claimed.get((row.node, row.resource), 0)
        if row.allocated != true:
            here = (node_scalars.c.node == row.node, node_scalars.c.resource == row.resource)
            tx.write(update(node_scalars).where(*here).values(allocated=true))
    known = {allocation.id: allocation for allocation in ledger.list_allocations(tx)}
    tx.write(delete(port_claims).where(port_claims.c.allocation.not_in(list(known))))
    for allocation in known.values():
        for port in allocation.ports:
            row = {"node": allocation.node, "port": port, "allocation": allocation.id}
            tx.write(insert(port_claims).values(**row).on_conflict_do_nothing())
    device_bookings.rebook(tx, known.values())
    tx.write(delete(pool_rollup))
    for (pool, resource), (capacity, allocated) in sorted(_sum_pools(tx).items()):
        values = {"pool": pool, "resource": resource, "capacity": capacity, "allocated": allocated}
        tx.write(insert(pool_rollup).values(**values))
    return len(wrong)


def _sum_claims(tx: Tx) -> Counter[tuple[str, str]]:
    """(node, resource) to the sum of its allocations."""
    sums: Counter[tuple[str, str]] = Counter()
    for allocation in ledger.list_allocations(tx):
        for resource, amount in ledger.scalars(allocation):
            sums[allocation.node, resource] += amount
    return sums


def _sums(tx: Tx) -> Iterator[Finding]:
    claimed = _sum_claims(tx)
    for row in tx.execute(select(node_scalars)).all():
        true = claimed.pop((row.node, row.resource), 0)
        if row.allocated != true:
            yield Finding(
                "ledger", row.node, f"{row.resource}: {row.allocated} recorded, but its allocations add up to {true}"
            )
    for (node, resource), amount in claimed.items():
        if amount:
            yield Finding("ledger", node, f"{resource}: {amount} allocated, but the node has no recorded {resource}")
    rolled = _sum_pools(tx)
    for row in tx.execute(select(pool_rollup)).all():
        true_capacity, true_allocated = rolled.pop((row.pool, row.resource), (0, 0))
        if (row.capacity, row.allocated) != (true_capacity, true_allocated):
            recorded = f"pool {row.pool}: {row.allocated} of {row.capacity} {row.resource} recorded"
            yield Finding("ledger", "", f"{recorded}, but its nodes add up to {true_allocated} of {true_capacity}")
    known = {allocation.id for allocation in ledger.list_allocations(tx)}
    for row in tx.execute(select(port_claims)).all():
        if row.allocation not in known:
            yield Finding("ledger", row.node, f"port {row.port} is claimed by {row.allocation}, which does not exist")
    yield from _bookings(tx)


def _bookings(tx: Tx) -> Iterator[Finding]:
    """Device bookings without an allocation, and allocated devices without a booking."""
    booked = set(device_bookings.all_bookings(tx))
    true = {(a.node, device, a.id, units) for a in ledger.list_allocations(tx) for device, units in a.devices}
    for node, device, allocation, units in sorted(booked - true):
        yield Finding("ledger", node, f"{device}: {units}/1000 booked for {allocation}, which does not claim it")
    for node, device, allocation, units in sorted(true - booked):
        yield Finding("ledger", node, f"{device}: {units}/1000 claimed by {allocation}, but not booked")


def _sum_pools(tx: Tx) -> dict[tuple[str, str], tuple[int, int]]:
    """(pool, resource) to the capacity of its nodes and the sum of its allocations."""
    pools = {node.name: node.spec.pool for node in resources.list_all(tx, "node")}
    capacity: Counter[tuple[str, str]] = Counter()
    allocated: Counter[tuple[str, str]] = Counter()
    for row in tx.execute(select(node_scalars)).all():
        if row.node in pools:
            capacity[pools[row.node], row.resource] += row.capacity
    for allocation in ledger.list_allocations(tx):
        for resource, amount in ledger.scalars(allocation):
            allocated[allocation.pool, resource] += amount
    return {key: (capacity[key], allocated[key]) for key in capacity.keys() | allocated.keys()}


def _over(tx: Tx) -> Iterator[Finding]:
    """Nodes with more claims than capacity, now or at a later time."""
    for row in tx.execute(select(node_scalars).where(node_scalars.c.allocated > node_scalars.c.capacity)).all():
        capacity, most = windows.reserved_total(tx, row.node)[row.resource]
        if most > capacity:
            yield Finding("over", row.node, f"{row.resource}: {most} claimed of {capacity}")


def _instances(tx: Tx, strays: Iterable[Instance]) -> Iterator[Finding]:
    jobs = {row.uid: row.name for row in tx.execute(select(resources_table.c.uid, resources_table.c.name))}
    claimed = {(a.uid, a.instance) for a in ledger.list_allocations(tx)}
    for instance in (*nodes.list_instances(tx), *strays):
        if not instance.alive or (instance.uid, instance.id) in claimed:
            continue
        name = shown("job", instance.job) if instance.job else "a process"
        process = f"{name} runs as {instance.id}" + (f", pid {instance.pid}" if instance.pid else "")
        if instance.uid in jobs:
            yield Finding("unclaimed", instance.node, f"{process}, but has no allocation")
        else:
            yield Finding("unowned", instance.node, f"{process}, but its job does not exist (uid {instance.uid})")


def _idle(tx: Tx) -> Iterator[Finding]:
    """Allocations of jobs that do not run. Reservations, and jobs that wait for their next start, may be idle."""
    alive = {(i.uid, i.id) for i in nodes.list_instances(tx) if i.alive}
    busy = set(tx.execute(select(effects.c.uid).where(OPEN).distinct()).scalars().all())
    kept = {job.uid for job in resources.list_all(tx, "job") if job.status.phase in IDLE_PHASES}
    for allocation in ledger.list_allocations(tx):
        if allocation.owner.kind != "job":
            continue
        facts = nodes.facts(tx, allocation.node)
        connected = facts is not None and facts.connected
        if connected and allocation.uid not in busy | kept and (allocation.uid, allocation.instance) not in alive:
            yield Finding(
                "idle", allocation.node, f"capacity is claimed for {allocation.owner}, which does not run there"
            )


def _unheard(tx: Tx) -> Iterator[Finding]:
    """Nodes whose jobs cannot be compared, without those that a person gave up."""
    for node in resources.list_all(tx, "node"):
        facts = nodes.facts(tx, node.name)
        if facts is not None and not facts.connected and not node.status.given_up:
            yield Finding("unheard", node.name, "not compared: its agent is not connected")
