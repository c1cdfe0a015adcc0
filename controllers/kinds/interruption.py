"""Interruption: drains a node whose machine is to be taken away, and opens it again if that does not happen."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from rmctl.controllers.fleet import interruptions
from rmctl.controllers.fleet.changes import Avoid, Block, CancelDrain, RequestDrain, Unblock
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.messages import counted
from rmctl.controllers.runtime.decision import Decision, Facts, Label
from rmctl.controllers.runtime.watches import Hooks, Watches
from rmctl.resources.canonical_json import Document
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.drain import DRAIN_ENDS, Drain
from rmctl.resources.kinds.interruption import (
    INTERRUPTION_FINALIZER,
    INTERRUPTION_LABEL,
    DrainSummary,
    HostedJob,
    Interruption,
    InterruptionSpec,
    InterruptionStatus,
    NoticeKind,
)
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node, NoSchedule
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, people
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import SoldOut

Rule = Literal["drain", "cordon", "ignore"]
Outcome = Literal["nodeGone", "lapsed", "withdrawn"]
DRAIN_MARGIN_SECONDS = 30.0
"""A drain ends this long before the machine is taken away."""
DRAIN_SECONDS: Mapping[NoticeKind, float] = {"spot-interruption": 90.0, "rebalance": 300.0}
"""The time for a drain if the notice has no deadline."""
AVOID_TIER_SECONDS = 180.0
"""Shorter than the drain after a recommendation, so that the tier can still be used if no other has a machine."""
CHECK_SECONDS = 5.0
"""How often the drain and the jobs that are still on the node are looked at."""
GONE = frozenset({"lost", "terminated", "released"})
ENDS: Mapping[Outcome, str] = {
    "nodeGone": "the node was deleted",
    "lapsed": "the machine was not taken away, so its node takes jobs again",
    "withdrawn": "was withdrawn, so the node takes jobs again",
}


@dataclass(frozen=True)
class InterruptionView:
    """The data that a pass over an interruption reads."""

    node: Node | None = None
    pool: Pool | None = None
    facts: NodeFacts | None = None
    server_started_at: float = 0.0
    rule: Rule = "drain"
    """What the pool does about a recommendation to leave a machine."""
    drain: Drain | None = None
    blocks: Sequence[NoSchedule] = ()
    here: Collection[Ref] = ()
    """Jobs with a claim on the node."""
    living: Collection[str] = ()
    """The uids of jobs with an instance on the node that has not ended."""
    jobs: Mapping[Ref, Job] = field(default_factory=dict)
    """Those jobs, and the ones that were here in an earlier pass."""
    holds_volumes: bool = False
    """Only read for a new notice."""


class InterruptionController:
    """Follows a notice until the machine has gone, or has outlived the notice."""

    kind = "interruption"
    watches = (Watches(Node, interruptions.of_node, on=("removal",)),)
    hooks = Hooks(spec=interruptions.sync_block, removal=interruptions.remove_block)

    def observe(self, resource: Interruption, reader: FleetReader) -> InterruptionView:
        node = reader.by_name(Node, resource.name)
        known = {hosted.ref for hosted in resource.status.jobs}
        if node is None:  # a terminated node can go before its last jobs were seen to leave
            return InterruptionView(jobs=_find_jobs(known, reader))
        pool = reader.by_name(Pool, node.spec.pool)
        claims = (claim for claim in reader.allocations(node=resource.name) if not claim.service)
        owners = {claim.owner for claim in claims if claim.owner.kind == "job"}
        is_new_notice = resource.status.observed_generation != resource.generation
        return InterruptionView(
            node=node,
            pool=pool,
            facts=reader.facts(resource.name),
            server_started_at=reader.server_started_at,
            rule="drain" if pool is None else pool.spec.interruption.rebalance,
            drain=reader.by_name(Drain, resource.name),
            blocks=tuple(reader.blocks(resource.name)),
            here=owners,
            living={one.uid for one in reader.instances(node=resource.name) if one.alive},
            jobs=_find_jobs(owners | known, reader),
            holds_volumes=is_new_notice and bool(reader.jobs_with_volumes_on(node.name)),
        )

    def decide(self, resource: Interruption, view: InterruptionView, facts: Facts) -> Decision:
        now = whole_milliseconds(facts.now)
        if not resource.in_force:
            return _end(resource, view, resource.status, resource.status.outcome or "withdrawn")
        rule: Rule = "drain" if resource.spec.kind == "spot-interruption" else view.rule
        is_new = resource.status.observed_generation != resource.generation
        status = _follow_jobs(resource, view, _with_times(resource, rule, now, is_new=is_new))
        if view.node is None:
            return _end(resource, view, status, "nodeGone")
        if (
            status.lapses_at is not None
            and view.node.status.terminate is None
            and now >= status.lapses_at
            and _is_alive(view, _expected_end(resource, status))
        ):
            return _end(resource, view, status, "lapsed")
        return _continue(resource, view, status, rule, now, is_new=is_new)


def _find_jobs(refs: Collection[Ref], reader: FleetReader) -> dict[Ref, Job]:
    return {ref: job for ref in sorted(refs) if isinstance(job := reader.find(ref), Job)}


def drain_end(spec: InterruptionSpec, noticed_at: float) -> float:
    """When the drain has to be over, in unix seconds."""
    if spec.deadline is None:
        return noticed_at + DRAIN_SECONDS[spec.kind]
    return spec.deadline - DRAIN_MARGIN_SECONDS


def _with_times(resource: Interruption, rule: Rule, now: float, *, is_new: bool) -> InterruptionStatus:
    """The times count from now, since an agent may report a notice that is hours old."""
    spec, known = resource.spec, resource.status
    if known.outcome is not None:
        known = InterruptionStatus(conditions=known.conditions)
    noticed_at = now if is_new or known.noticed_at is None else known.noticed_at
    end = spec.deadline or (drain_end(spec, noticed_at) if rule == "drain" else noticed_at)
    return known.model_copy(
        update={
            "node_id": resource.name,
            "kind": spec.kind,
            "deadline": spec.deadline,
            "noticed_at": noticed_at,
            "lapses_at": end + spec.lapse_after_seconds,
        }
    )


def _expected_end(resource: Interruption, status: InterruptionStatus) -> float:
    return (status.lapses_at or 0.0) - resource.spec.lapse_after_seconds


def _is_alive(view: InterruptionView, expected_end: float) -> bool:
    """Whether the machine was heard after it should have gone, by this server."""
    facts = view.facts
    return facts is not None and facts.connected and facts.last_heartbeat > max(expected_end, view.server_started_at)


def _follow_jobs(resource: Interruption, view: InterruptionView, status: InterruptionStatus) -> InterruptionStatus:
    """Sort the jobs that have left the node since the notice into moved and lost ones."""
    gone = view.node is None or view.node.status.phase in GONE
    moved, lost = set(status.moved_jobs), set(status.lost_jobs)
    known = {hosted.ref: hosted.reclaims for hosted in status.jobs}
    left: list[HostedJob] = []
    for ref, job in view.jobs.items():
        reclaims = job.status.restarts.reclaimed
        before = known.get(ref, reclaims)
        is_here = ref in view.here or (job.uid in view.living and not gone)
        if reclaims > before and not is_here:
            lost.add(people(ref.name))
        elif job.status.node not in (None, resource.name) and not is_here:
            moved.add(people(ref.name))
        elif is_here or job.status.phase not in ("dormant", "scheduled", "completed", "dropped"):
            left.append(HostedJob(name=ref.name, project=ref.project, reclaims=before))
    present = {people(hosted.name) for hosted in left}
    return updated(
        status,
        jobs=tuple(left),
        moved_jobs=tuple(sorted(moved)),
        lost_jobs=tuple(sorted(lost | present if gone else lost - present)),
    )


def _continue(
    resource: Interruption, view: InterruptionView, status: InterruptionStatus, rule: Rule, now: float, *, is_new: bool
) -> Decision:
    assert view.node is not None
    wants_drain = is_new and rule == "drain"
    pool = (view.pool.ref,) if view.pool is not None and resource.spec.kind == "rebalance" else ()
    if wants_drain:
        status = updated(status, made_drain=_makes_drain(view, status), drain=None)
    elif rule == "drain":
        status = updated(status, drain=_summary(view.drain, status.drain))
    return Decision(
        updated(status, conditions=(_ready(view.node, status, rule),)),
        finalizers=(INTERRUPTION_FINALIZER,),
        changes=(
            *map(Avoid, _avoided(resource, view, now) if wants_drain else ()),
            *_block(resource, view, closed=rule != "ignore"),
            *_label(view, resource.spec.kind),
            *((RequestDrain(resource.name, _drain_spec(resource, view, status, now)),) if wants_drain else ()),
        ),
        events=(resource.spec.event(),) if is_new else (),
        wake=(view.node.ref, *pool) if is_new else (),
        requeue_after=0.0 if wants_drain else _next_check(view.node, status, now),
    )


def _end(resource: Interruption, view: InterruptionView, status: InterruptionStatus, outcome: Outcome) -> Decision:
    """Undo everything that the interruption did to its node, once. What came later is not touched."""
    ends_now = resource.in_force or resource.status.outcome is None
    blocks = _block(resource, view, closed=False)
    drains: tuple[CancelDrain, ...] = ()
    made = status.drain is not None and view.drain is not None and status.drain.uid == view.drain.uid
    if ends_now and outcome != "nodeGone" and status.made_drain and made:
        drains = (CancelDrain(resource.name, f"{resource.ref}: {ENDS[outcome]}"),)
        blocks += (Unblock(resource.name, DRAINING, f"drain/{resource.name}"),)
    ready = condition("Ready", True, outcome[0].upper() + outcome[1:], ENDS[outcome])
    return Decision(
        updated(status, outcome=outcome, jobs=(), conditions=(ready,)),
        finalizers=(),
        changes=(*blocks, *_label(view, None), *drains),
        events=(Event("NodeInterruptionEnded", ENDS[outcome]),) if ends_now else (),
        wake=(view.node.ref,) if ends_now and view.node is not None else (),
    )


def _makes_drain(view: InterruptionView, status: InterruptionStatus) -> bool:
    """Whether a drain begins for this interruption now, or did for an earlier notice of it."""
    if view.drain is None or not view.drain.runs:
        return True
    return status.made_drain and (status.drain is None or status.drain.uid == view.drain.uid)


def _summary(drain: Drain | None, known: DrainSummary | None) -> DrainSummary | None:
    """The first drain that was seen after the notice. A later one has nothing to do with it."""
    if drain is None or (known is not None and known.uid != drain.uid):
        return known
    return DrainSummary(name=drain.name, uid=drain.uid, phase=drain.status.phase)


def _next_check(node: Node, status: InterruptionStatus, now: float) -> float | None:
    """A silent machine is checked until it counts as lost; after that its node wakes the interruption."""
    if node.status.phase in GONE or status.lapses_at is None or (node.status.terminate and not status.jobs):
        return None
    left = status.lapses_at - now
    drains = status.jobs or (status.drain is not None and status.drain.phase not in DRAIN_ENDS)
    return CHECK_SECONDS if left <= 0 or (drains and left > CHECK_SECONDS) else left


def _ready(node: Node, status: InterruptionStatus, rule: Rule) -> Condition:
    parts = [
        f"{counted(len(names), 'job')} {what}"
        for names, what in ((status.moved_jobs, "moved"), (status.lost_jobs, "lost"))
        if names
    ]
    tally = f": {', '.join(parts)}" if parts else ""
    if node.status.phase in GONE:
        return condition("Ready", True, "NodeGone", f"{node.name} has gone{tally}")
    if rule == "ignore":
        return condition("Ready", True, "Ignored", f"changes nothing: pool {node.spec.pool} ignores recommendations")
    if rule == "cordon":
        words = f"{node.name} takes no new jobs; those on it stay, since pool {node.spec.pool} only cordons such nodes"
        return condition("Ready", True, "Cordoned", words)
    if status.jobs:
        left = f"{counted(len(status.jobs), 'job')} left on {node.name}"
        return condition("Ready", False, "Draining", ", ".join([left, *parts]))
    return condition("Ready", True, "Moved", f"no job is left on {node.name}{tally}")


def _drain_spec(resource: Interruption, view: InterruptionView, status: InterruptionStatus, now: float) -> Document:
    """A launched instance is terminated, which frees its slot in the tier.

    An instance with volumes is left to its provider: if the notice lapses, the data is still there.
    """
    terminates = view.node is not None and view.node.spec.provider != "agent" and not view.holds_volumes
    left = drain_end(resource.spec, status.noticed_at or now) - now
    document: Document = {
        "timeoutMs": max(round(left * 1000), 0),
        "force": True,
        "reason": resource.spec.event().message,
        "whenEmpty": "terminate" if terminates else "keep",
    }
    strategies = resource.spec.strategies
    return {**document, "strategies": dict(strategies)} if strategies else document


def _avoided(resource: Interruption, view: InterruptionView, now: float) -> tuple[SoldOut, ...]:
    """After a second recommendation for one tier, the next machine is launched in another tier, if the pool has one.

    Otherwise a job would follow the recommendations from one new machine to the next.
    """
    node, pool = view.node, view.pool
    if resource.spec.kind != "rebalance" or node is None or pool is None:
        return ()
    elastic = {tier.name: tier for tier in pool.spec.tiers if tier.scale_out == "elastic"}
    tier = elastic.get(node.spec.tier or "")
    others = {earlier.tier for earlier in pool.status.recommendations if earlier.node != node.name}
    if tier is None or len(elastic) == 1 or tier.name not in others:
        return ()
    reason = "its provider keeps recommending to leave machines of this tier"
    return (SoldOut(pool.name, tier.name, "", "", now + AVOID_TIER_SECONDS, reason, "REBALANCE"),)


def _block(resource: Interruption, view: InterruptionView, *, closed: bool) -> tuple[Block | Unblock, ...]:
    cause = str(resource.ref)
    is_closed = any((row.reason, row.by) == (DRAINING, cause) for row in view.blocks)
    if closed == is_closed:
        return ()
    return (Block(resource.name, DRAINING, cause) if closed else Unblock(resource.name, DRAINING, cause),)


def _label(view: InterruptionView, value: str | None) -> tuple[Label, ...]:
    if view.node is None or view.node.labels.get(INTERRUPTION_LABEL) == value:
        return ()
    return (Label(view.node.ref, INTERRUPTION_LABEL, value),)
