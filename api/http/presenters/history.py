"""A running job's history: the steps that led to its start, and why the placer chose its node."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from rmctl.resources.kinds.job import Job
from rmctl.resources.records.attempts import owner_generations
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.event import LIFECYCLE_EVENTS
from rmctl.store import effects, events
from rmctl.store.db.transaction import Tx
from rmctl.store.events import EventRecord
from rmctl.store.specs import generations

Row = tuple[str, ...]
EVENT_SCAN_LIMIT = 50
MAX_RANKED = 10


def steps(tx: Tx, job: Job) -> tuple[Row, ...]:
    """Return (time, description) for each recorded step, from the bundle's last change until the job was ready."""
    decision = _decision(tx, job)
    timeline = _request(tx, job, before=decision.last_at if decision else tx.now)
    if decision is not None:
        timeline.append((decision.last_at, decision.message))
    start = _start(tx, job)
    if start is not None:
        timeline.append((start.created_at, f"{start.kind} recorded as {start.key}"))
        if start.completed_at is not None:
            took = (start.completed_at - (start.started_at or start.created_at)) * 1000
            timeline.append((start.completed_at, f"{start.state} after {max(took, 0):.0f} ms"))
    if job.status.ready_at is not None:
        timeline.append((job.status.ready_at, "ready"))
    return tuple((_time_of_day(at), text) for at, text in sorted(timeline, key=lambda step: step[0]))


def placement_rows(tx: Tx, job: Job) -> tuple[Row, ...]:
    """Return the chosen node, the runners-up and the rejection counts by reason, as of the placement decision."""
    decision = _decision(tx, job)
    ranked = decision.payload.get("ranked") if decision is not None else None
    if decision is None or not isinstance(ranked, list):
        return ()
    best = next((plan for plan in ranked if plan.get("node") == job.status.node), None)
    if best is None:
        return ()
    tied = decision.payload.get("drawn") or ()
    was_alone = "pin" in decision.payload.get("replay", ())
    rows: list[Row] = [
        (str(best["node"]), "chosen", "the only node considered" if was_alone else _advantage(ranked, tied))
    ]
    for plan in ranked[:MAX_RANKED]:
        if plan is not best:
            equal = plan["node"] in tied
            reason = "tied, but lost the random draw" if equal else _disadvantage(best["levels"], plan["levels"])
            rows.append((str(plan["node"]), "also fits", reason))
    rejected = decision.payload.get("refused")
    if isinstance(rejected, Mapping):
        rows += [(f"{count} more", "rejected", str(reason)) for reason, count in sorted(rejected.items())]
    return tuple(rows)


def _advantage(ranked: Sequence[Any], tied: Sequence[Any]) -> str:
    if tied:
        return f"drawn from {len(tied)} nodes that tie on every criterion but the last"
    return "the only node that fits" if len(ranked) == 1 else ""


def _disadvantage(best: Mapping[str, float], other: Mapping[str, float]) -> str:
    """Describe the first ranking criterion on which the two nodes differ, since it decided the outcome."""
    for level, value in best.items():
        if other.get(level) != value:
            return f"{level.replace('_', ' ')} {other.get(level, 0):.4g} vs. {value:.4g}"
    return "tied, but sorts later by name"


def _request(tx: Tx, job: Job, *, before: float) -> list[tuple[float, str]]:
    """Return a timeline entry for the change that the instance runs, if it is still in the history."""
    running = owner_generations(effects.list_of(tx, job.uid)).get(job.status.instance_id or "")
    for generation in generations.of(tx, job.owner) if job.owner else ():
        if generation.at is not None and (generation.number == running if running else generation.at <= before):
            verb = "created" if generation.number == 1 else "applied"
            return [(generation.at, f"{generation.written_by} {verb} generation {generation.number}")]
    return []


def _decision(tx: Tx, job: Job) -> EventRecord | None:
    recent = events.list_for(tx, uid=job.uid, limit=EVENT_SCAN_LIMIT, without=LIFECYCLE_EVENTS)
    return next((event for event in recent if event.type == "PlacementDecision"), None)


def _start(tx: Tx, job: Job) -> EffectRecord | None:
    """Return the effect that started the current attempt."""
    key = f"start/{job.status.run_generation}/{job.status.attempt}"
    return next((effect for effect in effects.list_of(tx, job.uid) if effect.key == key), None)


def _time_of_day(at: float) -> str:
    """Format a timestamp as a UTC time of day, such as `10:49:57.912`."""
    return datetime.fromtimestamp(at, UTC).strftime("%H:%M:%S.%f")[:-3]
