"""Keeps a job's protection in force while it is briefly unready: probes fail under load, and processes crash."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.workloads.disruption.policy import is_serving, is_unheard
from rmctl.controllers.workloads.rollout.inputs import spec_version
from rmctl.resources.kinds.job import Flap
from rmctl.resources.model import updated
from rmctl.resources.records.event import Event
from rmctl.resources.status.health import assess

MAX_FLAP_SECONDS = 60.0


def track(builder: DecisionBuilder) -> DecisionBuilder:
    """Maintain `status.flap`. It ends early with a later change of the spec, which may be the fix."""
    job = builder.job
    flap = builder.status.flap
    if builder.status.protection is None or not (builder.wanted_life == "faltering" or _is_recovering(builder)):
        return builder if flap is None else builder.with_status(flap=None)
    version = spec_version(job.spec)
    if flap is None:
        if not (is_serving(job) or is_unheard(job)):
            return builder
        held_generation = job.spec.history_generation if builder.view.is_superseded else None
        flap = Flap(since=builder.now, version=version, held_generation=held_generation)
    if version != flap.version:
        if flap.held_generation != job.spec.history_generation:
            return _end(builder, "its spec has changed since")
        flap = updated(flap, version=version, held_generation=None)  # the rollout has released an earlier change
    if abs(builder.now - flap.since) < MAX_FLAP_SECONDS:  # the clock may have been set back
        return builder.with_status(flap=flap).requeue_at(flap.since + MAX_FLAP_SECONDS)
    if _is_recovering(builder) and _is_starting(builder):
        return builder.with_status(flap=flap).requeue_at(builder.now + MAX_FLAP_SECONDS)
    return _end(builder, "that has lasted a minute")


def _is_recovering(builder: DecisionBuilder) -> bool:
    """Return True if the job has lost its instance while a change is waiting, and can restart without the change."""
    if builder.wanted_life in ("serving", "faltering", "unheard") or not builder.job.spec.active:
        return False
    return builder.view.kept is not None or (builder.view.is_superseded and not builder.outdated)


def _is_starting(builder: DecisionBuilder) -> bool:
    """Interrupting a slow start, or the boot of its node, would only prolong the outage."""
    startup = builder.status.startup
    health = assess("job", builder.status.conditions)
    is_overdue = startup is not None and startup.state == "overdue"
    return health.nature == "changing" and not is_overdue


def _end(builder: DecisionBuilder, reason: str) -> DecisionBuilder:
    event = Event("JobUpdated", f"is not ready and {reason}, so it is unprotected until it is ready again", "Warning")
    return builder.with_status(flap=None).adding(events=(event,))
