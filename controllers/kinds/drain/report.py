"""Builds a drain's status, conditions and events."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.kinds.drain.jobs import DEPARTED_STATES
from rmctl.controllers.kinds.drain.view import DrainView, keeps_machine
from rmctl.controllers.messages import node_lost_command
from rmctl.resources.commands import command, quoted
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import Drain, DrainCounts, DrainPhase, DrainSpec, DrainStatus, StayingReservation
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.model import updated
from rmctl.resources.reasons import DrainReason
from rmctl.resources.records.event import Event
from rmctl.resources.records.messages import counted

MAX_NAMES_LISTED = 3
"""Maximum number of jobs named in a message; the rest are only counted."""
_PHASE_MESSAGES: dict[DrainPhase, str] = {
    "migrating": "drain is moving jobs",
    "waiting": "drain is waiting",
    "terminating": "drain is finishing",
    "done": "drain completed",
    "partial": "drain timed out",
    "failed": "drain failed",
}


def with_phase(status: DrainStatus, phase: DrainPhase, view: DrainView, now: float) -> DrainStatus:
    moved = sum(job.status in DEPARTED_STATES for job in status.jobs)
    stuck = sum(job.status == "stuck" for job in status.jobs)
    since = status.terminating_since if status.phase == phase else now
    return updated(
        status,
        phase=phase,
        counts=DrainCounts(total=len(status.jobs), moved=moved, stuck=stuck),
        reservations=tuple(map(remaining_reservation, view.reservations)),
        terminating_since=since if phase == "terminating" else None,
    )


def remaining_reservation(reservation: Reservation) -> StayingReservation:
    end = reservation.status.end
    until = "" if end is None else f" until {rfc3339(end)}"
    reason = (
        f"holds capacity{until} unless it fits on another node; run {quoted('delete', reservation.ref)} to release it"
    )
    return StayingReservation(name=reservation.name, project=reservation.project, reason=reason)


def with_conditions(drain: Drain, status: DrainStatus, view: DrainView, problem: str = "") -> DrainStatus:
    """`problem` is why the drain has cancelled itself."""
    ready = _ready(drain, status, view, problem)
    drain_conditions = [ready]
    if status.phase in ("partial", "failed") and not status.cancelled:
        reason: DrainReason = "Partial" if status.phase == "partial" else "TerminateFailed"
        remaining = f"; remaining: {_describe_remaining(status, view)}" if status.phase == "partial" else ""
        drain_conditions.append(
            condition("Stalled", True, reason, f"{ready.message}{remaining}. {_remedy(drain, status, view)}")
        )
    is_finished = status.cancelled or status.phase in ("done", "partial", "failed")
    return updated(
        status, conditions=tuple(drain_conditions), reason=ready.message if is_finished else drain.spec.reason
    )


def _ready(drain: Drain, status: DrainStatus, view: DrainView, problem: str) -> Condition:
    node = drain.spec.node
    if drain.is_missed:
        assert drain.spec.window_end is not None
        return condition("Ready", True, "Missed", f"did nothing: its time ended at {rfc3339(drain.spec.window_end)}")
    if status.cancelled:
        why = problem if drain.spec.cancel is None else drain.spec.cancel.reason
        return condition("Ready", True, "Cancelled", "was cancelled" + (why and f": {why}"))
    counts, keep_machine = status.counts, keeps_machine(drain, view)
    progress = f"{counts.moved} of {counted(counts.total, 'job')} moved off {node}"
    until = "" if status.ends_at is None else f" until {rfc3339(float(int(status.ends_at)))}"
    match status.phase:
        case "done":
            return condition("Ready", True, "Done", _describe_done(drain, view))
        case "migrating":
            address = "" if status.address is None else f"; {status.address.ref} {status.address.reason}"
            return condition("Ready", False, "Migrating", f"is moving jobs{until}: {progress}{address}")
        case "waiting":
            return condition("Ready", False, "Waiting", f"is waiting{until} for {_describe_remaining(status, view)}")
        case "terminating" if any(job.status in ("terminated", "migrating", "stuck") for job in status.jobs):
            return condition("Ready", False, "Terminating", _describe_eviction(drain, view))
        case "terminating" if keep_machine:
            return condition("Ready", False, "Terminating", f"{node} is empty")
        case "terminating":
            return condition("Ready", False, "Terminating", f"{node} is empty; terminating its machine")
        case "failed":
            why = f": {view.termination_error}" if view.termination_error else " in time"
            return condition("Ready", False, "TerminateFailed", f"{node} was not terminated{why}")
        case _ if status.address is not None:
            return condition(
                "Ready", False, "Partial", f"timed out with {progress}, which still holds {status.address.ref}"
            )
        case _:
            return condition("Ready", False, "Partial", f"timed out with {progress}")


def _describe_eviction(drain: Drain, view: DrainView) -> str:
    node = drain.spec.node
    if not keeps_machine(drain, view):
        return f"is evicting the remaining jobs and terminating {node}"
    eviction = f"is evicting the remaining jobs on {node}"
    if view.node is not None and view.node.status.is_unresponsive:
        return f"{eviction}, which is not responding: waiting for it to return, or for {node_lost_command(node)}"
    return eviction


def _describe_done(drain: Drain, view: DrainView) -> str:
    node = view.node
    if node is None:
        return f"{drain.spec.node} was deleted"
    if node.status.terminate is not None:
        return f"{node.name} was drained and its machine terminated"
    if not view.cordoned:
        return f"{node.name} was drained and is schedulable again"
    state = "is running only node services" if view.has_node_services else "has no jobs"
    reserved = join_names([str(reservation.ref) for reservation in view.reservations])
    message = f"{node.name} {state} and stays cordoned until you run {quoted('uncordon', node.name)}"
    if view.has_persistent_data:
        message += "; it still holds current or retired copies of persistent volumes"
    elif view.has_data and node.spec.provider != "agent":
        message += f"; its instance is kept for its jobs' data: see {quoted('why', node.ref)}"
    return message + (reserved and f"; still reserved by {reserved}")


def _describe_remaining(status: DrainStatus, view: DrainView) -> str:
    """List the remaining jobs and reservations, grouped by reason."""
    reasons: dict[str, list[str]] = {}
    for job in status.jobs:
        if job.status not in DEPARTED_STATES:
            reasons.setdefault(job.reason, []).append(job.job_id)
    for reservation in status.reservations:
        reasons.setdefault(reservation.reason, []).append(f"reservation/{reservation.name}")
    if status.address is not None:
        reasons.setdefault(status.address.reason, []).append(str(status.address.ref))
    for move in view.volume_moves:
        reasons.setdefault(move.progress, []).append(str(move.volume.ref))
    return "; ".join(f"{join_names(names)} ({reason})" for reason, names in reasons.items())


def join_names(names: Sequence[str]) -> str:
    more = f" and {len(names) - MAX_NAMES_LISTED} more" if len(names) > MAX_NAMES_LISTED else ""
    return ", ".join(names[:MAX_NAMES_LISTED]) + more


def retry_command(spec: DrainSpec, status: DrainStatus, *extra: str) -> str:
    """Repeat the drain's options. The defaults would restart jobs that were to hand over, and terminate the machine."""
    options = ["--strategy", spec.strategy] if spec.strategy else []
    remaining = {job.job_id for job in status.jobs if job.status not in DEPARTED_STATES}
    for job, strategy in spec.strategies.items():
        if job in remaining:  # the command rejects a job that is not on the node
            options += ["--strategy", f"{job}={strategy}"]
    if spec.when_empty == "keep":
        options.append("--keep-node")
    if spec.end_at is not None and not spec.ends_by(status.ends_at):
        options += ["--until", rfc3339(spec.end_at)]
    if spec.move_volumes:
        options.append("--move-volumes")
    return command("drain", spec.node, *options, *extra)


def should_offer_force(status: DrainStatus, node: Node | None) -> bool:
    """Return False if forcing the drain would stop a job that could not restart on any node, or would not end it."""
    # An eviction cannot reach an unresponsive node. It would only kill the jobs when the node returns.
    if node is not None and node.status.is_unresponsive:
        return False
    return all(job.obstacle != "NoSecret" and not job.start_problem for job in status.jobs)


def _remedy(drain: Drain, status: DrainStatus, view: DrainView) -> str:
    node = drain.spec.node
    retry = f"Run `{retry_command(drain.spec, status)}` to retry"
    if status.phase == "failed":
        return f"{retry}, or {quoted('why', f'node/{node}')} for details"
    if not should_offer_force(status, view.node):
        return f"{retry}, or {quoted('uncordon', node)} to make the node schedulable"
    force = "add `--force --reason TEXT` to evict the remaining jobs, even protected ones"
    if status.address is not None and status.counts.moved == status.counts.total:
        force = "add `--force --reason TEXT` to leave the address on the node"
    return f"{retry} ({force}), or {quoted('uncordon', node)} to make the node schedulable"


def events(drain: Drain, status: DrainStatus) -> tuple[Event, ...]:
    """Return one event if the phase or any job's state has changed."""
    before = {(job.project, job.job_id): job.status for job in drain.status.jobs}
    words = {"terminated": "evicted"} if status.force and status.phase == "terminating" else {}
    changed = [
        f"{job.job_id} {words.get(job.status, job.status)}"
        for job in status.jobs
        if before.get((job.project, job.job_id)) != job.status
    ]
    begun = drain.status.started is None
    if not changed and not begun and (status.phase, status.cancelled) == (drain.status.phase, drain.status.cancelled):
        return ()
    phase = "drain was cancelled" if status.cancelled else _PHASE_MESSAGES[status.phase]
    if drain.is_missed:
        phase = "drain was missed"
    message = f"{phase}: {join_names(changed)}" if changed else phase
    failed = status.phase in ("partial", "failed") and not status.cancelled
    payload = {"phase": status.phase, "counts": status.counts.model_dump(mode="json")}
    return (Event("DrainProgress", message, "Warning" if failed else "Normal", payload),)
