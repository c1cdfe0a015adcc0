"""The invariants that must hold after a kill and a restart, once everything has settled."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from rmctl.controllers.kinds.node.machine import is_managed
from rmctl.resources import conditions
from rmctl.resources.canonical_json import canonical
from rmctl.resources.kinds.node import Node
from rmctl.resources.registry import BY_NAME
from rmctl.resources.resource import ManagedResource
from rmctl.store import effects, queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from tests.crash.cloud import DurableCloud
from tests.crash.life import NODES, ServerRun
from tests.crash.stories import BUNDLE, GONE
from tests.support.ledger_totals import sum_claims


def settled(life: ServerRun) -> bool:
    """Return whether no key is ready, claimed or failing, no effect is pending, and every bundle and job is ready."""
    assert life.store is not None
    with life.store.read() as tx:
        names = {*NODES, *(node.name for node in resources.list_all(tx, "node"))}
    if any(life.outside.next_report(node) is not None for node in names):
        return False
    with life.store.read() as tx:
        now = life.scheduler.now
        rows = queue.list_all(tx)
        open_effects = [record for record in effects.list_all(tx) if not record.final]
        stored = _all(tx)
        busy = any(row.errors or row.expires_at is not None or row.available_at <= now + 0.6 for row in rows)
        awaited = (resource for resource in stored if resource.ref.kind in ("bundle", "job", "spare-pool"))
        waiting = any(_ready(resource) != "True" for resource in awaited)
        launched = [node for node in stored if isinstance(node, Node) and is_managed(node)]
        idle = any(node.status.phase != "running" or not (node.status.jobs or node.is_spare) for node in launched)
    unobserved = any(r.status.observed_generation != r.generation for r in stored)
    return not (busy or open_effects or unobserved or waiting or idle or any(r.deleting for r in stored))


def violations(life: ServerRun, applied: Sequence[str], before: str) -> Iterator[str]:
    """Yield each violated invariant. `applied` lists the story's specs, and `before` is the spec that preceded them."""
    assert life.store is not None
    with life.store.read() as tx:
        yield from _specs(life, tx, applied, before)
        yield from _convergence(tx)
        yield from _ledger(tx)
        jobs = {job.uid: job for job in resources.list_all(tx, "job")}
        nodes = [node for node in resources.list_all(tx, "node") if is_managed(node)]
        targets = [spare_pool.spec.target_count for spare_pool in resources.list_all(tx, "spare-pool")]
        (health,) = tx.connection.exec_driver_sql("PRAGMA integrity_check").one()
    if health != "ok":
        yield f"CORRUPT {health}"
    running = life.outside.running_instances()
    for uid, instances in running.items():
        if uid not in jobs:
            yield f"LEAK {instances} have no owner"
        elif len(instances) > 1:
            yield f"TWO {instances} are all running"
    for uid, job in jobs.items():
        if running.get(uid, []) != [job.status.instance_id]:
            yield f"WRONG_LIVE {job.ref} reports {job.status.instance_id}, but running: {running.get(uid)}"
    for instance, times in life.outside.starts():
        if times > 1:
            yield f"DUPLICATE {instance} was started {times} times"
    if life.cloud is not None:
        yield from _machines(life.cloud, nodes)
    spares = [node.name for node in nodes if node.is_spare]
    if len(spares) != sum(targets):
        yield f"SPARES {spares} are ready, expected {targets}"
    for effect in life.outside.unrecorded():
        yield f"UNRECORDED {effect}"


def _machines(cloud: DurableCloud, nodes: Sequence[Node]) -> Iterator[str]:
    """Every live instance must belong to one node, and no launch may be retried with a different request."""
    live = {machine.provider_id: machine.node for machine in cloud.list_all(cloud.region, {}) if machine.exists}
    known = {node.status.provider_id: node.name for node in nodes}
    if live != known:
        yield f"MACHINES {live} are live, but the nodes refer to {known}"
    if cloud.mismatches():
        yield "MISMATCH a launch was retried with a different request"


def acknowledged(life: ServerRun) -> list[str]:
    path = life.directory / "acknowledged"
    return path.read_text(encoding="utf-8").splitlines() if path.exists() else []


def _specs(life: ServerRun, tx: Tx, applied: Sequence[str], before: str) -> Iterator[str]:
    """The stored spec must be the last acknowledged one, or the one that was being applied."""
    known = acknowledged(life)
    allowed = {known[-1] if known else before, *applied[len(known) : len(known) + 1]}
    bundle = resources.find(tx, BUNDLE)
    stored = GONE if bundle is None else canonical(bundle.document)
    if stored not in allowed:
        yield f"LOST_SPEC stored {stored}, acknowledged {known[-1:]}"


def _convergence(tx: Tx) -> Iterator[str]:
    for resource in _all(tx):
        if resource.status.observed_generation != resource.generation:
            yield f"OBSERVED {resource.ref} {resource.status.observed_generation} of {resource.generation}"
        if resource.deleting:
            yield f"STUCK {resource.ref} is being deleted"
        if _ready(resource) != "True":
            yield f"NOT_READY {resource.ref}: {conditions.find(resource.status.conditions, 'Ready')}"
    for row in queue.list_all(tx):
        if row.errors or row.expires_at is not None or row.available_at <= tx.now:
            yield f"QUEUE {row.kind}/{row.name} errors {row.errors} due {row.available_at - tx.now:.3f}"
    for record in effects.list_all(tx):
        if not record.final:
            yield f"OPEN_EFFECT {record.id} {record.state}"


def _ledger(tx: Tx) -> Iterator[str]:
    rolled = {resource: claimed for resource, (_, claimed) in ledger.rollup(tx, "default").items()}
    summed = sum_claims(tx, "default")
    if any(summed[resource] != rolled.get(resource, 0) for resource in summed):
        yield f"ROLLUP {rolled} differs from {summed}"
    uids = {job.uid for job in resources.list_all(tx, "job")}
    for allocation in ledger.list_allocations(tx):
        if allocation.uid not in uids:
            yield f"CLAIM {allocation.id} has no owner"


def _all(tx: Tx) -> list[ManagedResource]:  # type: ignore[type-arg]
    return [resource for kind in BY_NAME for resource in resources.list_all(tx, kind)]


def _ready(resource: ManagedResource) -> str:  # type: ignore[type-arg]
    condition = conditions.find(resource.status.conditions, "Ready")
    return "" if condition is None else condition.status
