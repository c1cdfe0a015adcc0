"""Runs restore drills: `verify` operations that also start a job on the restored copy, and check it.

The job belongs to the volume, and is deleted once the operation has ended for any reason. Its copy never counts as
opened, so it is removed like any unfinished fill, even by a server that does not know it.
"""

from __future__ import annotations

from rmctl.controllers.fleet.volumes.lookup import copy_ref
from rmctl.controllers.kinds.volume import drill_job, operations
from rmctl.controllers.kinds.volume.decision import VolumeDecisionBuilder
from rmctl.controllers.kinds.volume.drill_job import START_TIMEOUT_SECONDS, CreateJob, DeleteJob, NoJob
from rmctl.resources.commands import Name, quoted
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import next_after, rfc3339
from rmctl.resources.kinds.drill import DrillFailure, DrillProgress, Proof, Verify
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import ABORTED, SERVER_RESTORED, Copy, Operation
from rmctl.resources.model import updated
from rmctl.resources.quoting import inline_output, without_terminal_codes
from rmctl.resources.reasons import VolumeReason
from rmctl.resources.records.copies import CheckResult, Inspection
from rmctl.resources.records.copy_requests import CheckCopy, InspectCopy
from rmctl.resources.records.image_volumes import MOVE_TO_NAMED_VOLUME, describe_files
from rmctl.resources.records.messages import join_clauses
from rmctl.resources.status.health import health_of
from rmctl.resources.values import changed

RECHECK_SECONDS = 30.0
"""Capacity that becomes free does not enqueue the volume."""
CAPACITY_TIMEOUT_SECONDS = 60.0
"""Covers the stop of an earlier drill's job. No backup runs during the wait."""
GAVE_WAY = "a job that mounts the volume needed its capacity"
LOST_CAPACITY = "its node no longer has capacity for its job"
INCONCLUSIVE = (ABORTED, GAVE_WAY, LOST_CAPACITY, SERVER_RESTORED)
"""The errors that say nothing about the backup."""


def advance(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """Start the job, and have its node run the command. The operation ends as soon as it has passed or has an error."""
    operation, verify = builder.status.operation, builder.volume.verify
    if operation is None or operation.action != "verify" or operation.error:
        return builder
    if operation.phase == "pending":
        return builder.with_status(operation=updated(operation, drill=None if verify is None else DrillProgress()))
    copy = builder.status.find_copy(operation.copy_id)
    if operation.phase != "checking" or operation.drill is None or copy is None:
        return builder
    if verify is None:
        return _fail(builder, operation, "spec.backup.verify was removed")
    if operation.drill.awaits_inspection:
        return _inspect(builder, operation, operation.drill)
    if copy.node == builder.volume.node and drill_job.find_rival(builder.view.users) is not None:
        return _fail(builder, operation, GAVE_WAY)
    job = next((job for job in builder.view.drill_jobs if _runs_on(job, copy.id)), None)
    if job is not None:
        return _check(builder.requeue_at(builder.now + operations.RECHECK_SECONDS), operation, verify, copy, job)
    original = drill_job.find_original(verify, builder.view.users)
    if isinstance(original, NoJob):
        return _fail(builder, operation, original.reason)
    ref = drill_job.ref_of(builder.volume, original, copy.id)
    spec = drill_job.spec_of(builder.volume, verify, original, copy)
    return builder.adding(changes=(CreateJob(ref, spec),)).requeue_at(builder.now)


def _inspect(builder: VolumeDecisionBuilder, operation: Operation, drill: DrillProgress) -> VolumeDecisionBuilder:
    """Compare a copy without files with the live data. A job that seeds an empty volume would pass any command."""
    current, live = builder.status.current, None
    if current is not None and builder.site(current).connected and not builder.site(current).is_too_old:
        builder, record = builder.send(
            f"inspect/{operation.id}", current, InspectCopy(copy_ref(builder.volume, current))
        )
        if record is None:
            return builder.requeue_at(builder.now + operations.RECHECK_SECONDS)
        if record.state == "applied":
            live = Inspection.parse(record.external_ref or "")
    if live is None:
        unknown = "it is not known whether the volume's jobs have any"
        operation = updated(operation, warning=join_clauses(operation.warning, unknown))
    elif live.has_files:
        return _fail(builder, operation, "the backup has no files, but the volume has some; back it up again")
    elif live.image_paths:
        places = " and ".join(describe_files(job, path) for job, path in live.image_paths)
        return _fail(builder, operation, f"the backup has no files, but {places}; {MOVE_TO_NAMED_VOLUME}")
    operation = updated(operation, drill=updated(drill, awaits_inspection=False))
    return builder.with_status(operation=operation).requeue_at(builder.now)


def _check(
    builder: VolumeDecisionBuilder, operation: Operation, verify: Verify, copy: Copy, job: Job
) -> VolumeDecisionBuilder:
    """The node also reports a job that has exited, because it has the job's output."""
    started = (row.id for row in builder.view.drill_instances if row.uid == job.uid and row.state != "starting")
    instance, step = next(started, ""), f"check/{operation.id}"
    if not instance and f"{copy.id}/{step}" not in builder.view.effects:
        state = f"{job.ref} {health_of(job).message or 'is starting'}"
        if health_of(job).meaning.needs_capacity and builder.now >= job.created_at + CAPACITY_TIMEOUT_SECONDS:
            return _fail(builder, operation, LOST_CAPACITY)
        if job.status.verdict is not None or builder.now >= job.created_at + START_TIMEOUT_SECONDS:
            return _fail(builder, operation, f"its job did not start: {state}")
        return changed(builder, waiting=state)
    request = CheckCopy(copy_ref(builder.volume, copy), instance, verify.command, verify.timeout_seconds)
    builder, record = builder.send(step, copy, request)
    if record is None:
        timeout = format_duration(int(verify.timeout_seconds))
        return changed(builder, waiting=f"waiting up to {timeout} for {verify.command[0]} to succeed in {job.ref}")
    if record.state == "rejected":
        return _fail(builder, operation, record.error or "its node rejected the command")
    result = CheckResult.parse(record.external_ref or "")
    progress = operation.drill and updated(operation.drill, passed=not result.problem, output=result.output)
    last_line = inline_output(without_terminal_codes(result.output).strip().rpartition("\n")[2])[:200]
    error = result.problem and result.problem + (last_line and f": {last_line}")
    if result.job_ended and not verify.standalone:
        error += "; if the job needs another one, which a drill cannot reach, set backup.verify.standalone"
    return builder.with_status(operation=updated(operation, drill=progress, error=error))


def _fail(builder: VolumeDecisionBuilder, operation: Operation, error: str) -> VolumeDecisionBuilder:
    return builder.with_status(operation=updated(operation, error=error))


def _runs_on(job: Job, copy_id: str | None) -> bool:
    return job.spec.drill is not None and job.spec.drill.copy_id == copy_id


def remove_jobs(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    operation = builder.status.operation
    in_use = None if operation is None or operation.error else operation.copy_id
    jobs = (job for job in builder.view.drill_jobs if not (job.deleting or _runs_on(job, in_use)))
    return builder.adding(changes=map(DeleteJob, jobs))


def schedule(builder: VolumeDecisionBuilder) -> VolumeDecisionBuilder:
    """Record the outcome of the last drill, and begin the next one. A drill stays due until one has ended."""
    verify, status = builder.volume.verify, builder.status
    if verify is None:
        return builder.with_status(next_drill_at=None, drill_failure=None)
    upcoming = verify.schedule.next_after(builder.now)
    due = min(upcoming, status.next_drill_at or upcoming)
    ended = builder.find_ended("verify")
    if ended is not None and ended.drill is not None and not ended.used_other_repository(builder.volume.repository):
        builder = _record(builder, ended, ended.drill)
        if _is_conclusive(builder, ended) or (ended.automatic and ended.error == ABORTED):
            due = upcoming
    if status.last_backup is None:
        return builder.with_status(next_drill_at=None)
    builder, target = builder.with_status(next_drill_at=due), builder.view.drill_target
    builder = builder.requeue_at(next_after(builder.now, [_overdue_at(builder)]))
    if due > builder.now:
        return builder.requeue_at(due)
    if status.operation is not None or status.unclaimed or builder.volume.deleting:
        return builder
    if target is None or target.node is None:
        return builder.requeue_at(builder.now + RECHECK_SECONDS)
    return operations.begin(builder, "verify", snapshot="latest")


def _record(builder: VolumeDecisionBuilder, operation: Operation, drill: DrillProgress) -> VolumeDecisionBuilder:
    if not operation.error and operation.backup is not None and drill.restored_at is not None:
        proof = Proof(
            at=builder.now,
            backup=operation.backup.id,
            restore_seconds=round(max(drill.restored_at - operation.started_at, 0), 3),
            start_seconds=round(max(builder.now - drill.restored_at, 0), 3),
        )
        builder = builder.with_status(last_proof=proof)
    if not _is_conclusive(builder, operation):
        return builder
    failure = DrillFailure(at=builder.now, error=operation.error, output=drill.output)
    return builder.with_status(drill_failure=failure if operation.error else None)


def _is_conclusive(builder: VolumeDecisionBuilder, operation: Operation) -> bool:
    """Return True if a drill has tried the latest backup, rather than an older one or none."""
    last, tried = builder.status.last_backup, operation.backup
    if operation.copy_id is None or operation.error in INCONCLUSIVE:
        return False
    if last is None:
        return tried is not None
    is_last = operation.snapshot == "latest" or last.id.startswith(operation.snapshot)
    return is_last or (tried is not None and tried.at > last.at)


def find_problem(builder: VolumeDecisionBuilder) -> tuple[VolumeReason, str] | None:
    """Return the reason and the message for a drill that has failed or is overdue."""
    failure, due = builder.status.drill_failure, _overdue_at(builder)
    if failure is not None:
        again = quoted("volume restore", Name(builder.volume.ref), "--verify-only")
        return "DrillFailed", f"the last restore drill failed: {failure.error}; run {again} to repeat it"
    if due is None or builder.now < due:
        return None
    late = format_duration(int(due - (builder.status.next_drill_at or 0)))
    return "DrillOverdue", f"the restore drill of {rfc3339(int(builder.status.next_drill_at or 0))} is over {late} late"


def _overdue_at(builder: VolumeDecisionBuilder) -> float | None:
    policy, due = builder.volume.spec.backup, builder.status.next_drill_at
    return None if policy is None or due is None else due + policy.max_age_hours * 3600


def describe_wait(builder: VolumeDecisionBuilder) -> str | None:
    """Return why a drill cannot run, or None. A wrong `verify.job` is reported before a drill is due."""
    verify, target = builder.volume.verify, builder.view.drill_target
    if verify is None or builder.status.operation is not None:
        return None
    if builder.view.users and isinstance(original := drill_job.find_original(verify, builder.view.users), NoJob):
        return original.reason
    return None if target is None else target.problem
