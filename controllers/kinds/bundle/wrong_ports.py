"""Ends the wait for a ready job that is listening, but not where the edge connects."""

from __future__ import annotations

from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.workloads.rollout.batches import EVIDENCE_POLL_SECONDS, WRONG_PORT_SECONDS, RolloutMember
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.values import changed


def with_port_deadline(
    member: RolloutMember, job: Job | None, bundle: Bundle, view: BundleView, now: float
) -> RolloutMember:
    """A job that has no listener yet, or whose probe has not passed, may still be starting, and keeps its timeout."""
    if job is None or not job.status.listeners or "ready_timeout_seconds" in bundle.spec.update.model_fields_set:
        return member
    failed = [check for check in view.checks_of(member.label) if check.state == "Unreachable" and check.is_required]
    if not failed:
        return member
    unreachable_since = min(check.since for check in failed)
    at = max(unreachable_since, min(job.status.listeners.values())) + WRONG_PORT_SECONDS
    halt = bundle.status.rollout.halt
    if member.unheard_node and (halt is None or halt.job != member.name):  # it may have opened the port since
        at = max(at, now + EVIDENCE_POLL_SECONDS)
    return changed(member, wrong_port_at=at)
