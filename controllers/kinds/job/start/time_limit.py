"""Passes a changed time limit to a job's running instances, and reports the limit that is in force.

A higher limit counts once the shim has confirmed it, and a lower one as soon as it is sent. No instance therefore times
out before the limit in the status.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from rmctl.controllers.fleet.changes import Prolong
from rmctl.controllers.kinds.job.core import effects
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import start_of
from rmctl.controllers.kinds.job.core.life import REPLACEABLE
from rmctl.placement import NodeView
from rmctl.placement.loans import bookings_on
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_entry import MAX_TIME_LIMIT_SECONDS
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.effect_kinds import SET_TIME_LIMIT

RECHECK_SECONDS = 30.0
"""Nothing enqueues the job when a reservation that was in the way is deleted."""


class Limited(NamedTuple):
    """An instance or slot that has been told to start. `seconds` is at most the limit that it started with."""

    allocation: Allocation
    row: Instance | None
    seconds: float | None
    is_current: bool
    """False if it runs an earlier command, which a lower limit was not meant for."""


def send_change(builder: DecisionBuilder) -> DecisionBuilder:
    view = builder.view
    allocation = builder.wanted_allocation
    start = None if allocation is None else start_of(view, allocation.instance)
    if allocation is None or start is None or builder.wanted_life in REPLACEABLE:
        return send_to_instances(builder, (), view.effects.values())
    seconds = start.request["spec"].get("timeLimitSeconds")
    limited = Limited(allocation, view.instance(allocation.instance), seconds, not builder.outdated)
    return send_to_instances(builder, (limited,), view.effects.values())


def send_to_instances(
    builder: DecisionBuilder, instances: Iterable[Limited], records: Iterable[EffectRecord]
) -> DecisionBuilder:
    sent: dict[str, list[EffectRecord]] = {}
    for record in sorted((r for r in records if r.kind == SET_TIME_LIMIT), key=lambda r: r.generation):
        sent.setdefault(record.request["instance"], []).append(record)
    limits = []
    obstacles = []
    for instance in instances:
        builder, seconds, obstacle = _send_to_instance(builder, instance, sent.pop(instance.allocation.instance, []))
        limits.append(seconds)
        if obstacle:
            obstacles.append(obstacle)
    if obsolete := [r.key for rest in sent.values() for r in rest if not (r.final or r.cancelled)]:
        builder = builder.adding(cancel=obsolete)
    in_force = min(limits, default=math.inf)
    shown = None if in_force == math.inf else in_force
    pending = obstacles[0] if obstacles else None
    return builder.with_status(time_limit_seconds=shown, time_limit_pending=pending)


def _send_to_instance(
    builder: DecisionBuilder, instance: Limited, records: Sequence[EffectRecord]
) -> tuple[DecisionBuilder, float, str]:
    """Also return the instance's limit, and why that is not the spec's. One command is in flight at a time."""
    job = builder.job
    allocation, row, seconds, is_current = instance
    wanted = job.spec.time_limit_seconds or math.inf
    node = allocation.node
    current = [seconds, *(r.request["seconds"] for r in records if r.state == "applied")][-1] or math.inf
    confirming = f"waiting for {node} to confirm it"
    if records and not (last := records[-1]).final:
        return builder, min(current, last.request["seconds"] or math.inf), last.error or confirming
    if current == wanted:
        return builder, current, ""
    if records and records[-1].generation == job.generation:
        return builder, current, f"{node} rejected it: {records[-1].error}"
    if wanted < current and not is_current:
        return builder, current, "it applies from the next run"
    if row is None or row.state not in ("running", "ready"):
        return builder, current, f"waiting for its process on {node} to be running"
    if wanted < min(current, builder.now - (row.started_at or builder.now)):
        return builder, current, "it has already run for longer, so this applies from its next attempt"
    started_at = builder.now if job.spec.tasks is not None else row.started_at or builder.now
    ends_at = started_at + (job.spec.max_run_seconds or MAX_TIME_LIMIT_SECONDS)
    ends_at = min(ends_at, job.spec.stopped_by or math.inf)
    if obstacle := _find_obstacle(builder, allocation, ends_at):
        return (
            builder.waiting("Instance", Ref("node", node)).requeue_at(builder.now + RECHECK_SECONDS),
            current,
            obstacle,
        )
    is_later = allocation.has_own_end and ends_at > (allocation.ends_at or math.inf)
    sending = builder.adding(
        effects=(effects.set_time_limit(job, allocation.instance, node),),
        ledger_changes=(Prolong(allocation, ends_at),) if is_later else (),
    )
    return sending, min(current, wanted), confirming


def _find_obstacle(builder: DecisionBuilder, allocation: Allocation, ends_at: float) -> str | None:
    node = builder.view.fleet.node(allocation.node)
    return None if node is None else find_reservation(node, allocation, ends_at)


def find_reservation(node: NodeView, allocation: Allocation, ends_at: float) -> str | None:
    """Describe a reservation that begins between the allocation's estimated end and `ends_at`, if there is one."""
    booked_from = (allocation.ends_at if allocation.has_own_end else None) or math.inf
    for claim in bookings_on(node):
        if claim.reservation != allocation.inside and claim.start is not None and booked_from <= claim.start < ends_at:
            return f"a reservation begins on {node.name} at {rfc3339(claim.start)}"
    return None
