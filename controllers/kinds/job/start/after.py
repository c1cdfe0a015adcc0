"""Holds back the first start of each version of a job until its `after` dependencies are met."""

from __future__ import annotations

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running
from rmctl.controllers.kinds.job.core.restart_policy import mark_failed, without_verdict
from rmctl.controllers.kinds.job.core.transitions import to_pending
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.runtime.watches import Watches
from rmctl.controllers.workloads.dependencies import (
    Dependency,
    awaits_dependencies,
    entries_of,
    find_blocking,
    follows_retry,
    list_dependents,
    progress_of,
)
from rmctl.controllers.workloads.disruption.policy import Request
from rmctl.resources.commands import quoted
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import DisruptionCause, Job, Verdict
from rmctl.resources.kinds.job_fields.dependencies import EntryKey
from rmctl.resources.kinds.job_fields.references import reference_of
from rmctl.resources.labels import HAS_DEPENDENCIES
from rmctl.resources.names import Ref, bundle_of
from rmctl.resources.reasons import Reason
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed
from rmctl.store.db.transaction import Tx


def check_dependencies(builder: DecisionBuilder) -> DecisionBuilder:
    """Record that the dependencies are met, or fail the job if one of them has failed.

    Once they are met, they are not checked again for this version. A failed job may recover: see `follows_retry`.
    """
    if not is_waiting(builder) or builder.outdated or not builder.job.spec.active:
        return builder
    if builder.status.phase == "completed" or builder.wanted_life not in ("allocated", None):
        return builder.with_status(dependencies_met=True)  # `after` was added to a job that had already started
    dependencies = builder.view.dependencies
    verdict = builder.status.verdict
    if verdict is not None:
        may_have_failed = any(other.state in ("failed", "missing") or other.is_unobserved for other in dependencies)
        if may_have_failed or not follows_retry(changed(builder.job, status=builder.status)):
            return builder
        builder = changed(builder, status=without_verdict(builder.status))
    blocking = find_blocking(builder.view.dependencies)
    if blocking is None:
        return builder.with_status(dependencies_met=True, dependencies_seen=())
    if blocking.state != "failed":
        seen = builder.status.dependencies_seen
        names = (other.name for other in dependencies if other.state != "missing" or other.name in seen)
        return builder.with_status(dependencies_seen=tuple(names))
    if builder.wanted_allocation is not None:
        builder = gate.end_instance(builder, Request("notRunning")).builder
    failed = mark_failed(builder.job, builder.status, Verdict(reason="DependencyFailed", message=_failure(blocking)))
    return changed(builder, status=failed.status).adding(events=failed.events)


def defer_update(builder: DecisionBuilder, cause: DisruptionCause) -> DecisionBuilder | None:
    """Keep the old version running until the new version's dependencies are met. Returns None once they are."""
    has_instance = isinstance(builder.wanted_state, Running) or builder.wanted_life == "presumedLost"
    has_old_version = has_instance or builder.view.kept is not None
    if not builder.job.spec.active or builder.active_move is not None or not has_old_version:
        return None
    blocking = find_blocking(builder.view.dependencies)
    if blocking is None:
        return None
    if blocking.state == "failed":
        return builder.deferring(cause, "DependencyFailed", _failure(blocking))
    if blocking.is_undone:
        return builder.deferring(cause, "DependencyFailed", f"waiting for {blocking.describe()}")
    return builder.deferring(cause, "WaitingForJob", f"waiting for {blocking.describe()}")


def is_waiting(builder: DecisionBuilder) -> bool:
    return bool(builder.job.spec.after) and not builder.status.dependencies_met


def wait(builder: DecisionBuilder, node: str | None = None, *, cite: Event | None = None) -> DecisionBuilder:
    """Report that the job is waiting. `node` is set for a job that has been placed in advance."""
    blocking = find_blocking(builder.view.dependencies)
    message = f"is waiting for {'its dependencies' if blocking is None else blocking.describe()}"
    stalled = _find_stall(builder)
    if node is None:
        return builder.transition(to_pending).holding("WaitingForJob", message, stalled=stalled)
    placed = builder.with_status(address=builder.view.node(node).address or None)
    return placed.holding(
        "WaitingForJob", f"is assigned to {node} and {message}", node=node, stalled=stalled, cite=cite
    )


def _find_stall(builder: DecisionBuilder) -> tuple[Reason, str] | None:
    """Return the Stalled reason and message if a dependency cannot be met without an operator."""
    job = builder.job
    for other in builder.view.dependencies:
        if other.state == "missing" and is_bound(job, other):
            edit = quoted("edit", bundle_of(job.ref))
            remedy = f"A new job with that name does not count. To start anyway, remove it from `after` with {edit}"
            return "DependencyBlocked", f"its dependency {other.name} was deleted. {remedy}"
        if other.state == "missing" and other.name in builder.status.dependencies_seen:
            remedy = "Create it again, or remove it from `after`"
            return "DependencyBlocked", f"its dependency {other.name} was deleted. {remedy}"
        if other.is_undone:
            return "DependencyBlocked", f"it is waiting for {other.describe()}"
        if other.is_broken:
            return "DependencyBlocked", f"{_failure(other)}. Run {quoted('why', bundle_of(other.subject))} for details"
    return None


def is_bound(job: Job, dependency: Dependency) -> bool:
    """Return True if only the bundle that had the dependency's name at submission can satisfy it."""
    return EntryKey.parse(dependency.name, job.spec.bundle).bundle in job.spec.after_uids


def _failure(dependency: Dependency) -> str:
    return f"its dependency {dependency.obstacle}"


def _waiting_for_job(tx: Tx, job: Job) -> list[Ref]:
    key = EntryKey(job.spec.bundle, job.spec.entry)
    return [other.ref for other in _list_waiting(tx, job.project, key.bundle) if key in entries_of(other)]


def _waiting_for_bundle(tx: Tx, bundle: Bundle) -> list[Ref]:
    """Its own updates count, because a change to it ends their wait for a bundle that was rolled back."""
    awaits_others = any("/" in name for entry in bundle.spec.jobs for name in entry.after)
    own = filter(awaits_dependencies, Reader(tx, 0.0).owned(Job, bundle.uid) if awaits_others else ())
    return [job.ref for job in (*_list_waiting(tx, bundle.project, bundle.name), *own)]


def _waiting_in_used_bundles(tx: Tx, bundle: Bundle) -> list[Ref]:
    """Return the waiting jobs in the bundles whose addresses this one uses, since they may have to be placed early."""
    used = {reference_of(key).bundle for key in bundle.status.uses} - {"", bundle.name}
    jobs = Reader(tx, 0.0).by_label(Job, HAS_DEPENDENCIES, "true", bundle.project) if used else ()
    return [job.ref for job in jobs if job.spec.bundle in used and awaits_dependencies(job)]


def _list_waiting(tx: Tx, project: str, bundle: str) -> list[Job]:
    dependents = list_dependents(Reader(tx, 0.0), project, bundle)
    return [job for job in dependents if awaits_dependencies(job) or job.status.verdict is not None]


def _has_progressed(before: Job, after: Job) -> bool:
    return progress_of(before) != progress_of(after)


def _has_updated_jobs(before: Bundle, after: Bundle) -> bool:
    """Return True if the set of jobs that have the bundle's current spec may have changed."""
    old = before.status
    new = after.status
    return (old.observed_generation, old.held, old.templates) != (new.observed_generation, new.held, new.templates)


WATCHES = (
    Watches(Job, _waiting_for_job, on=("status",), when=_has_progressed, needs_label=("job", HAS_DEPENDENCIES)),
    Watches(
        Bundle,
        _waiting_for_bundle,
        on=("status", "removal"),
        when=_has_updated_jobs,
        needs_label=("job", HAS_DEPENDENCIES),
    ),
    Watches(Bundle, _waiting_in_used_bundles, on=("status",), when=lambda old, new: old.status.uses != new.status.uses),
)
