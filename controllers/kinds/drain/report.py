"""The status, conditions and events of a drain: who has left, who stays and why, and what helps."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.kinds.drain.jobs import LEFT
from rmctl.controllers.kinds.drain.view import DrainView, keeps_machine
from rmctl.controllers.messages import counted
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import Drain, DrainCounts, DrainPhase, DrainStatus, StayingReservation
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.records.event import Event

MOST_NAMED = 3
"""How many jobs a message names; the others are counted."""


def with_phase(status: DrainStatus, phase: DrainPhase, view: DrainView, now: float) -> DrainStatus:
    left = sum(one.status in LEFT for one in status.jobs)
    stuck = sum(one.status == "stuck" for one in status.jobs)
    since = status.terminating_since if status.phase == phase else now
    return status.model_copy(
        update={
            "phase": phase,
            "counts": DrainCounts(total=len(status.jobs), moved=left, stuck=stuck),
            "reservations": tuple(map(staying, view.reservations)),
            "terminating_since": since if phase == "terminating" else None,
        }
    )


def staying(reservation: Reservation) -> StayingReservation:
    end = reservation.status.end
    until = "" if end is None else f" until {rfc3339(end)}"
    reason = f"keeps its capacity{until}, unless it fits on another node; `rmctl delete {reservation.ref}` ends it"
    return StayingReservation(name=reservation.name, project=reservation.project, reason=reason)


def with_conditions(drain: Drain, status: DrainStatus, view: DrainView) -> DrainStatus:
    ready = _ready(drain, status, view)
    found = [ready]
    if status.phase in ("partial", "failed") and not status.cancelled:
        reason = "Partial" if status.phase == "partial" else "TerminateFailed"
        left = f"; left: {_stuck(status)}" if status.phase == "partial" else ""
        found.append(condition("Stalled", True, reason, f"{ready.message}{left}. {_way_out(drain, status)}"))
    over = status.cancelled or status.phase in ("done", "partial", "failed")
    return status.model_copy(
        update={"conditions": tuple(found), "reason": ready.message if over else drain.spec.reason}
    )


def _ready(drain: Drain, status: DrainStatus, view: DrainView) -> Condition:
    node = drain.spec.node
    if status.cancelled:
        why = f": {drain.spec.cancel.reason}" if drain.spec.cancel and drain.spec.cancel.reason else ""
        return condition("Ready", True, "Cancelled", f"was cancelled{why}")
    counts, kept = status.counts, keeps_machine(drain, view.node)
    progress = f"{counts.moved} of {counted(counts.total, 'job')} gone from {node}"
    until = "" if status.ends_at is None else f" until {rfc3339(float(int(status.ends_at)))}"
    match status.phase:
        case "done":
            return condition("Ready", True, "Done", _done(drain, view))
        case "migrating":
            return condition("Ready", False, "Migrating", f"moves jobs away{until}: {progress}")
        case "waiting":
            return condition("Ready", False, "Waiting", f"waits{until}, for {_stuck(status)}")
        case "terminating" if any(one.status == "terminated" for one in status.jobs) and counts.total:
            ends = "the jobs that are left on" if kept else "the jobs that are left, and the machine of"
            return condition("Ready", False, "Terminating", f"time is up: ends {ends} {node}")
        case "terminating" if kept:
            return condition("Ready", False, "Terminating", f"{node} is empty")
        case "terminating":
            return condition("Ready", False, "Terminating", f"{node} is empty, and its machine is to be terminated")
        case "failed":
            why = f": {view.refusal}" if view.refusal else " in time"
            return condition("Ready", False, "TerminateFailed", f"{node} was not terminated{why}")
        case _:
            return condition("Ready", False, "Partial", f"time was up with {progress}")


def _done(drain: Drain, view: DrainView) -> str:
    node = view.node
    if node is None:
        return f"{drain.spec.node} was deleted"
    if node.status.terminate is not None:
        return f"{node.name} was empty, and its machine is terminated"
    if not view.closed:
        return f"{node.name} was emptied, and takes jobs again"
    left = "has only node services, and takes no jobs" if view.served else "has no jobs, and takes none"
    reserved = named([str(reservation.ref) for reservation in view.reservations])
    return f"{node.name} {left} until `rmctl uncordon {node.name}`" + (reserved and f"; still reserved by {reserved}")


def _stuck(status: DrainStatus) -> str:
    """The jobs and reservations that stay, by reason."""
    reasons: dict[str, list[str]] = {}
    for one in status.jobs:
        if one.status not in LEFT:
            reasons.setdefault(one.reason, []).append(one.job_id)
    for kept in status.reservations:
        reasons.setdefault(kept.reason, []).append(f"reservation/{kept.name}")
    return "; ".join(f"{named(names)} ({reason})" for reason, names in reasons.items())


def named(names: Sequence[str]) -> str:
    more = f" and {len(names) - MOST_NAMED} more" if len(names) > MOST_NAMED else ""
    return ", ".join(names[:MOST_NAMED]) + more


def _way_out(drain: Drain, status: DrainStatus) -> str:
    node = drain.spec.node
    again = f"`rmctl drain {node}` tries again"
    if status.phase == "failed":
        return f"{again}, `rmctl why node/{node}` shows what would help"
    if not status.force_helps:
        return f"{again}, `rmctl uncordon {node}` opens the node"
    return f"{again}, with `--force --reason TEXT` it ends the jobs that stay; `rmctl uncordon {node}` opens the node"


def events(drain: Drain, status: DrainStatus) -> tuple[Event, ...]:
    """One event if the phase or the state of a job has changed."""
    before = {(one.project, one.job_id): one.status for one in drain.status.jobs}
    changed = [
        f"{job.job_id} {job.status}" for job in status.jobs if before.get((job.project, job.job_id)) != job.status
    ]
    begun = drain.status.started is None
    if not changed and not begun and (status.phase, status.cancelled) == (drain.status.phase, drain.status.cancelled):
        return ()
    phase = "cancelled" if status.cancelled else status.phase
    message = f"{phase}: {named(changed)}" if changed else phase
    failed = status.phase in ("partial", "failed") and not status.cancelled
    payload = {"phase": status.phase, "counts": status.counts.model_dump(mode="json")}
    return (Event("DrainProgress", message, "Warning" if failed else "Normal", payload),)
