"""Ends a drain with `targets`, which gives up at the first obstacle and never leaves its node cordoned."""

from __future__ import annotations

from rmctl.controllers.fleet.changes import Unblock
from rmctl.controllers.kinds.drain import jobs, report
from rmctl.controllers.kinds.drain.view import DrainView
from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.kinds.drain import DRAIN_ENDS, DRAIN_LABEL, Drain, DrainPhase, DrainStatus
from rmctl.resources.model import updated
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.values import changed


def end(drain: Drain, status: DrainStatus, view: DrainView, now: float) -> Decision | None:
    """Return None while the drain continues. The uncordon is part of the commit that ends it."""
    is_terminated = view.node is None or view.node.status.terminate is not None
    phase, problem = (None if is_terminated else _find_problem(drain, status, view, now)) or (status.phase, "")
    if phase not in DRAIN_ENDS:
        return None
    status = updated(status, phase=phase, cancelled=True, jobs=(), address=None) if problem else status
    status = report.with_conditions(drain, status, changed(view, cordoned=False), problem)
    uncordon = () if is_terminated else (Unblock(drain.spec.node, DRAINING, str(drain.ref)),)
    waiting = (observed.ref for observed in view.jobs if observed.on_node)
    return Decision(status, changes=uncordon, events=report.events(drain, status), enqueue=tuple(waiting))


def _find_problem(drain: Drain, status: DrainStatus, view: DrainView, now: float) -> tuple[DrainPhase, str] | None:
    if drain.spec.when_empty == "terminate" and (view.has_data or view.reservations):
        return "partial", f"{drain.spec.node} holds {'data' if view.has_data else view.reservations[0].ref}"
    if status.address is not None and status.address.obstacle is not None:
        return "partial", f"{status.address.ref} {status.address.reason}"
    for observed, entry in zip(view.jobs, status.jobs, strict=True):
        job = observed.job
        if job is None or job.deleting:
            continue
        own = [each for each in observed.migrations if each.labels.get(DRAIN_LABEL) == drain.uid]
        if own and (own[-1].status.outcome == "lost" or own[-1].status.target_unready):
            return "failed", f"{job.ref} did not become ready on {own[-1].status.target_node}"
        if not observed.on_node:
            continue
        if drain.spec.target_of(job.ref) is None:
            return "partial", f"{job.ref} has no target"
        if entry.obstacle is not None:  # the entry's advice is for a drain that keeps waiting
            why = entry.reason if entry.obstacle == "NoFit" else f"could not move: {entry.obstacle}"
            return "partial", f"{job.ref} {why}"
        if observed.restarts_itself or not job.spec.active:
            return "partial", f"{job.ref} is being updated or stopped"
        if job.status.node == drain.spec.node and (failure := jobs.failed_move(drain, observed, now)):
            last = own[-1]
            return "failed" if last.status.target_node and not last.spec.abort else "partial", f"{job.ref}: {failure}"
    return ("failed", "it timed out") if status.phase == "partial" else None
