"""Spare pool: orders machines until enough idle ones are ready, and ends those above the target."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from rmctl.controllers.fleet.changes import AddNode, RequestDrain, TagSpare, Unconsumed
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.spares import spare_changed, spare_pool_of
from rmctl.controllers.kinds.spare_pool import report
from rmctl.controllers.kinds.spare_pool.refill import MAX_CONCURRENT_LAUNCHES, launch_spares
from rmctl.controllers.kinds.spare_pool.spares import SpareSeen, surplus
from rmctl.controllers.machine_orders import Provisioner
from rmctl.controllers.messages import counted
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.runtime.watches import Watches
from rmctl.controllers.supply import Supply
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.spare_pool import (
    SPARES_FINALIZER,
    TAG,
    SpareChange,
    SparePool,
    SparePoolStatus,
    changes,
    fields_of,
)
from rmctl.resources.model import updated
from rmctl.resources.names import Ref

BACKOFF_SECONDS = 60.0
"""How long no machine is ordered after one that did not come."""
RETRY_SECONDS = 1.0
"""When a pass is repeated that has lost too many races."""


@dataclass(frozen=True)
class SparePoolView:
    """The data that a pass over a spare pool reads."""

    spares: Sequence[SpareSeen] = ()
    """All nodes of the pool that are tagged as spares, also those that have taken a job."""
    images: Collection[str] = ()
    """Those of the templates in `warmFor`."""
    provisioner: Provisioner | None = None
    """None if the pool does not exist."""
    tier_nodes: int = 0
    """The size of the pool's first elastic tier."""
    check_seconds: float = 60.0


class SparePoolController:
    """Its orders show in the fleet view before they are committed, as those of jobs do."""

    kind = "spare-pool"
    watches = (Watches(Node, spare_pool_of, on=("status", "removal"), when=spare_changed),)

    def observe(self, resource: SparePool, reader: FleetReader) -> SparePoolView:
        name = resource.spec.pool
        pool = reader.by_name(Pool, name)
        nodes = reader.nodes(name)
        tier = None if pool is None else pool.spec.elastic_tier
        claimed = {claim.node for claim in reader.allocations(pool=name) if not claim.service}
        return SparePoolView(
            spares=tuple(
                SpareSeen(node, node.name in claimed, frozenset(row.reason for row in reader.blocks(node.name)))
                for node in nodes
                if node.spec.spare is not None
            ),
            images=reader.images_of(resource.spec.warm_for),
            provisioner=None if pool is None else Provisioner(pool, reader.scheduling(), Supply.of(reader, name)),
            tier_nodes=0 if tier is None else sum(node.spec.tier == tier.name for node in nodes),
            check_seconds=reader.scheduling().spare_seconds,
        )

    def decide(self, resource: SparePool, view: SparePoolView, facts: Facts) -> Decision:
        if facts.conflicts:
            return Decision(requeue_after=RETRY_SECONDS)
        now = whole_milliseconds(facts.now)
        if resource.deleting:
            return _end_all(resource, view)
        return _reconcile(resource, view, now)


def _reconcile(resource: SparePool, view: SparePoolView, now: float) -> Decision:
    spec = resource.spec
    status = _follow(resource, view, now)
    found = [one for one in view.spares if one.effective]
    ended = surplus(found, spec.target_count, view.images)
    kept = [one for one in found if one not in ended]
    on_the_way = sum(not one.ready for one in kept)
    count = min(spec.target_count - len(kept), MAX_CONCURRENT_LAUNCHES - on_the_way)
    machines, obstacle = launch_spares(resource, status, view.provisioner, view.tier_nodes, count, now)
    if any(now < one.node.created_at + HOUR for one in ended):
        suggested = max(len(found), status.suggested_target or 0)
        status = updated(status, replaced_at=(*status.replaced_at, now), suggested_target=suggested)
    status = updated(
        status,
        target=spec.target_count,
        effective=len(kept) + len(machines),
        prospective=on_the_way + len(machines),
        warm=sum(one.warmth(view.images) == 1 for one in kept),
        nodes=report.nodes(kept, machines, view.images, now),
        ordered=status.ordered + len(machines),
        applied=fields_of(spec),
    )
    status = updated(status, conditions=tuple(report.conditions(resource, status, obstacle)))
    counts = (status.target, status.effective, status.prospective)
    changed = counts != (resource.status.target, resource.status.effective, resource.status.prospective)
    checks = (view.check_seconds, *((obstacle.until - now,) if obstacle is not None and obstacle.until else ()))
    return Decision(
        status,
        finalizers=(SPARES_FINALIZER,),
        guards=tuple(Unconsumed(one.node.name) for one in ended if one.ordered),
        changes=(
            *map(AddNode, machines),
            *_untagged(ended),
            *_retagged(resource, [spare for spare in view.spares if spare not in ended]),
            *_drains(ended, f"{counted(len(ended), 'spare')} too many in pool {spec.pool}"),
        ),
        events=report.events(resource, len(kept), len(_failed_orders(resource, view)), ended),
        wake=(Ref("pool", spec.pool),) if changed else (),
        requeue_after=max(min(checks), 0.0),
    )


def _end_all(resource: SparePool, view: SparePoolView) -> Decision:
    """End every spare that has not had a job, and keep the spare pool until their machines have ended."""
    left = [one for one in view.spares if not one.consumed]
    going = [one for one in left if not one.ending]
    awaited = [one for one in left if one.ordered]
    return Decision(
        updated(resource.status, conditions=report.deleting(awaited)) if awaited else resource.status,
        finalizers=(SPARES_FINALIZER,) if awaited else (),
        guards=tuple(Unconsumed(one.node.name) for one in going if one.ordered),
        changes=(*_untagged(left), *_drains(going, f"{resource.ref} is deleted")),
        wake=() if awaited else (Ref("pool", resource.spec.pool),),
        requeue_after=view.check_seconds if awaited else None,
    )


def _drains(ended: Sequence[SpareSeen], reason: str) -> tuple[RequestDrain, ...]:
    return tuple(RequestDrain(one.node.name, {"reason": reason}) for one in ended if one.ordered)


def _untagged(ended: Sequence[SpareSeen]) -> tuple[TagSpare, ...]:
    """A machine that registered itself is not ended: it becomes an ordinary node."""
    return tuple(TagSpare(one.node.name, None) for one in ended if not one.ordered)


def _retagged(resource: SparePool, spares: Sequence[SpareSeen]) -> tuple[TagSpare, ...]:
    """The fields that were changed in the spec, for the spares that have them. Other fields of a node may differ."""
    fields = {one.field: one.after for one in _changes(resource) if one.field in TAG}
    return tuple(TagSpare(one.node.name, fields) for one in spares if fields and not one.consumed)


def _changes(resource: SparePool) -> tuple[SpareChange, ...]:
    """How the spec differs from that of the last pass; empty in the first one."""
    applied = resource.status.applied
    return changes(applied, fields_of(resource.spec)) if applied else ()


def _follow(resource: SparePool, view: SparePoolView, now: float) -> SparePoolStatus:
    """See what became of the spares of the last pass: which took a job, and which never came."""
    status, present = resource.status, {one.node.name: one for one in view.spares}
    taken = sum(one.name in present and present[one.name].consumed for one in status.nodes)
    failed = _failed_orders(resource, view)
    status = updated(
        status,
        consumed_at=(*(at for at in status.consumed_at if now < at + HOUR), *[now] * taken),
        replaced_at=tuple(at for at in status.replaced_at if now < at + HOUR),
    )
    status = updated(status, consumed_last_hour=len(status.consumed_at))
    if not status.replaced_at:
        status = updated(status, suggested_target=None)
    if changed := _changes(resource):
        status = updated(status, last_diff=changed)
    if failed:
        problem = f"{failed[0]} did not come, see `rmctl events --for node/{failed[0]}`"
        return updated(status, next_attempt_at=now + BACKOFF_SECONDS, problem=problem)
    if status.next_attempt_at is not None and now >= status.next_attempt_at:
        return updated(status, next_attempt_at=None, problem="")
    return status


def _failed_orders(resource: SparePool, view: SparePoolView) -> list[str]:
    """The spares that were on their way in the last reconcile, and will not come."""
    present = {seen.node.name: seen for seen in view.spares}
    awaited = (spare.name for spare in resource.status.nodes if not spare.ready)
    return [name for name in awaited if name not in present or _has_failed(present[name])]


def _has_failed(seen: SpareSeen) -> bool:
    """Whether the machine of a spare was refused, or is given up, before its agent has connected."""
    node = seen.node
    return not seen.consumed and (node.status.phase == "terminated" or (node.status.terminate is not None))
