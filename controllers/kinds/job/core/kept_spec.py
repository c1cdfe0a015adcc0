"""Keeps the spec that a service is running while a change is pending, so that a restart does not apply the change.

The spec is the job's only row in `generations`. The steps between `enter` and `leave` see it in place of the stored
spec, so they place, start and reload the job without knowing about the change.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.job.core import exits
from rmctl.controllers.kinds.job.core import view as job_view
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import parse_id
from rmctl.controllers.kinds.job.core.view import JobView, KeptSpec
from rmctl.controllers.workloads.disruption.policy import Subject, is_protected
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.controllers.workloads.rollout.inputs import spec_version
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import Requirements
from rmctl.resources.model import updated
from rmctl.resources.resource import ManagedResource
from rmctl.resources.status.health import health_of
from rmctl.resources.values import changed
from rmctl.store import nodes
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import generations

CURRENT_FIELDS = JobSpec.attributes_where(lambda use: use.change == "live") | {"data_node"}
CURRENT_REQUIREMENTS = Requirements.attributes_where(lambda use: use.change == "live")


@dataclass(frozen=True)
class ForgetKeptSpec:
    def apply(self, tx: Tx, job: ManagedResource[Any, Any]) -> None:
        generations.forget(tx, job.uid)


def keep(tx: Tx, before: Job, job: Job) -> None:
    """Record the spec that a write replaces, unless it has never worked."""
    running = before.status.run_fingerprint
    if not running or not is_service(before.spec) or spec_version(before.spec) == spec_version(job.spec):
        return
    if run_fingerprint(before.spec) != running:
        if spec_version(job.spec) == running:  # the change was undone
            generations.forget(tx, job.uid)
        return
    has_pending_reload = before.spec.reload_signal is not None and bool(generations.of(tx, job.uid))
    if not has_pending_reload and _may_work(tx, before):
        generations.keep_only(tx, before)


def _may_work(tx: Tx, job: Job) -> bool:
    """Return True if an instance of the current run has been ready, or is on its way without a failure so far."""
    status = job.status
    if job.spec.scaled_to_zero:  # scaling up must not start a version that was replaced
        return False
    if status.phase == "running" and not status.consecutive_failures:
        return True
    rows = nodes.list_instances(tx, uid=job.uid)
    return any(row.ready_at is not None and parse_id(row.id).generation == status.run_generation for row in rows)


def observe(job: Job, reader: FleetReader) -> JobView:
    row = reader.kept_spec(job) if _may_have_kept_spec(job) else None
    if row is None:
        return job_view.observe(job, reader)
    spec = JobSpec.model_validate(row.document)
    old = changed(job, spec=_with_current_fields(spec, job))
    kept = KeptSpec(row.number, old, job_view.observe(old, reader, has_kept_spec=True), spec.data_node)
    return changed(job_view.observe(job, reader, has_kept_spec=True), kept=kept)


def as_restarted(job: Job, reader: FleetReader) -> Job:
    """Return the job with the spec that it would start with after a failure, for a prediction."""
    is_held = job.status.kept_generation is not None and (is_protected(job) or Subject.of(job).pending_change != "none")
    row = reader.kept_spec(job) if is_held else None
    return job if row is None else changed(job, spec=_with_current_fields(JobSpec.model_validate(row.document), job))


def _may_have_kept_spec(job: Job) -> bool:
    status = job.status
    if status.kept_generation is not None or status.deferred is not None or status.pending_fingerprint:
        return True
    if not status.run_fingerprint or status.observed_generation == job.generation:
        return False
    return job.spec.reload_signal is not None or run_fingerprint(job.spec) != status.run_fingerprint


def _with_current_fields(old: JobSpec, job: Job) -> JobSpec:
    """Add what applies to a running instance, and any restart that the job has had with this spec."""
    spec = job.spec
    fields = {name: getattr(spec, name) for name in CURRENT_FIELDS}
    requirements = {name: getattr(spec.requirements, name) for name in CURRENT_REQUIREMENTS}
    fields["requirements"] = updated(old.requirements, **requirements)
    fields["peers"] = {key: spec.peers.get(key) or places for key, places in old.peers.items()}
    fields["held_generation"] = old.owner_generation or None
    fields["replica"] = spec.replica or old.replica
    if run_fingerprint(old) != job.status.run_fingerprint:
        fields["restarted_at"] = job.status.restarted_at
    return updated(old, **fields)


def drop_if_unusable(builder: DecisionBuilder) -> DecisionBuilder:
    """If the kept spec would not run again, the change is the job's only chance."""
    if builder.view.kept is None or _can_restart(effective(builder)):
        return builder
    return changed(builder, view=changed(builder.view, kept=None), has_unusable_kept_spec=True)


def _can_restart(kept: DecisionBuilder) -> bool:
    job = kept.job
    allocation = kept.wanted_allocation
    assert kept.stored is not None
    if kept.outdated or not is_service(kept.stored.job.spec) or kept.view.missing_secret is not None:
        return False
    is_reapplied = kept.view.awaits_resume and _is_kept_since_restore(kept.stored)
    if is_reapplied and kept.wanted_life in (None, "allocated", "unsent", "ended"):
        return False  # the change may have run since the backup, so the kept spec would be a downgrade
    for mount, name in job.spec.volumes.items():
        volume = kept.view.volumes.get(name)
        if volume is None or volume.deleting or not volume.is_for(job.claim_on(mount)):
            return False
    if job.status.phase == "pending" and health_of(job).meaning.is_refusal:
        return False
    if allocation is not None and kept.wanted_life in ("ended", "presumedLost"):
        kept = exits.after_end(kept, allocation, kept.states[allocation.instance])
    return kept.status.verdict is None and kept.status.phase != "completed"


def _is_kept_since_restore(builder: DecisionBuilder) -> bool:
    kept = builder.view.kept
    return kept is not None and kept.generation >= builder.status.restored_generation


def is_reload_held(builder: DecisionBuilder) -> bool:
    """Return True if only the job's files have changed, and its rollout or a flap holds them back."""
    view = builder.view
    if view.kept is None or builder.outdated or not (view.is_superseded or view.halted_by or builder.status.flap):
        return False
    return spec_version(view.kept.job.spec) != spec_version(builder.job.spec)


def effective(builder: DecisionBuilder) -> DecisionBuilder:
    kept = builder.view.kept
    assert kept is not None
    return changed(builder, job=kept.job, view=kept.view, stored=builder)


def enter(builder: DecisionBuilder) -> DecisionBuilder:
    """Let the following steps see the kept spec, if the change has been deferred."""
    if builder.view.kept is None or builder.status.deferred is None:
        return builder
    is_updating = builder.outdated and builder.active_move is None
    return effective(builder) if is_updating or is_reload_held(builder) else builder


def leave(builder: DecisionBuilder) -> DecisionBuilder:
    """Return to the stored spec, and to its deferral unless the job has asked its bundle to switch."""
    stored = builder.stored
    deferred = builder.status.deferred
    if stored is None:
        return builder
    if deferred is None or deferred.reason != "Active":
        builder = builder.with_status(deferred=stored.status.deferred)
    return changed(builder, job=stored.job, view=stored.view, stored=None)


def settle(builder: DecisionBuilder) -> DecisionBuilder:
    """Forget the kept spec once the change has begun, or has been undone."""
    deferred = builder.status.deferred
    kept = builder.view.kept
    if kept is None and builder.job.status.kept_generation is None and not builder.has_unusable_kept_spec:
        return builder
    write_prefix = parse_id(builder.wanted).files_key_prefix
    is_writing = any(effect.key.startswith(write_prefix) for effect in builder.effects)
    awaits_reload = deferred is not None and deferred.cause == "reload" and not is_writing
    if builder.outdated or awaits_reload or is_reload_held(builder):
        return builder.with_status(kept_generation=None if kept is None else kept.generation)
    return builder.with_status(kept_generation=None).adding(changes=(ForgetKeptSpec(),))
