"""Submits the job of a `ctx.job` step, judges how it has ended, and cleans up after it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from rmctl.controllers.definitions.refusal import Refusal
from rmctl.controllers.definitions.sdk import outcomes
from rmctl.controllers.definitions.sdk.jobs import JobResult
from rmctl.controllers.fleet.protected_jobs import find_protection
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.controllers.workloads.expansion.bundle_jobs import RUN_KEEP_MIB
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.kinds.job import Job
from rmctl.resources.labels import RUN_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.blobs import ROOT
from rmctl.resources.records.exits import REQUEUE_CAUSES
from rmctl.resources.records.workflow_run import CUT_OFF, RunRecord, StepJob, StepRecord
from rmctl.resources.status.endings import Ending, ending_of, has_ended_for_good
from rmctl.resources.status.health import health_of
from rmctl.store import job_steps, resources, workflow_runs, workflow_steps
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Corrupt
from rmctl.store.job_steps import JobStep
from rmctl.store.resource_rows import AnyResource

MAX_RUNNING_JOBS = 200
"""Per run."""
BUNDLE_RETENTION_SECONDS = 86_400
MAX_PREFIX_LENGTH = 30
CreateChild = Callable[[Tx, AnyResource, str, str, Document, dict[str, str]], Refusal | None]
"""See `WritePath.create_child`."""
Upload = Callable[[Path, str], str | Refusal]
"""Stores a directory as one of a project's blobs, and returns its digest."""


class JobSucceeded(NamedTuple):
    job: Job
    """The entry's first member, which has the output."""


class JobFailed(NamedTuple):
    message: str
    was_interrupted: bool = False


@dataclass(frozen=True)
class JobUnwanted:
    """The run has ended before its job, or the leftover job that a step was waiting for has stopped."""


JobVerdict = JobSucceeded | JobFailed | JobUnwanted


@dataclass(frozen=True)
class JobSubmitter:
    """Creates a step's row and its bundle in one transaction, so that the job is submitted exactly once."""

    create_child: CreateChild
    upload: Upload

    def ensure(self, writer: RetryingWriter, run: RunRecord, request: Document) -> StepRecord:
        """Return the step, after submitting its job if it is new. A refusal fails the step. Raises Superseded."""
        name = request["name"]
        if (step := writer.write(partial(_find_submitted, run=run, name=name))) is not None:
            return step
        if request.get("hasCredential"):
            why = "the entry contains a secret's value; refer to a secret, as in secretEnv"
            return writer.write(partial(refuse, run=run, name=name, why=why))
        entry = request["entry"]
        if request["send"] is not None:
            blob = self.upload(Path(request["send"]), run.owner.project)
            if isinstance(blob, Refusal):
                return writer.write(partial(refuse, run=run, name=name, why=blob.message))
            entry = {**entry, "files": {**entry.get("files", {}), ROOT: {"blob": blob}}}
        entry = {"log": {"keepMiB": RUN_KEEP_MIB}, **entry}  # as in `rmctl run`, so that an edit does not run it again
        spec = {"pool": request["pool"], "deleteAfterSeconds": BUNDLE_RETENTION_SECONDS, "jobs": [entry]}
        return writer.write(partial(self._submit, run=run, name=name, spec=spec, fetch=request["fetch"]))

    def _submit(self, tx: Tx, run: RunRecord, name: str, spec: Document, fetch: str | None) -> StepRecord:
        if (step := _find_submitted(tx, run, name)) is not None:  # the write is retried if its outcome is unknown
            return step
        owner = resources.by_uid(tx, run.uid)
        if owner is None:
            return refuse(tx, run, name, f"{run.owner} has been deleted")
        if len(job_steps.list_running(tx, run.run_id)) >= MAX_RUNNING_JOBS:
            return refuse(tx, run, name, f"a run can have at most {MAX_RUNNING_JOBS} unfinished jobs; use an array")
        if (leftover := _find_leftover(tx, run, name)) is not None:
            return _record_job(tx, run, name, leftover._replace(is_leftover=True))
        bundle = f"{run.workflow[:MAX_PREFIX_LENGTH].rstrip('-')}-{fingerprint([run.run_id, name])[:10]}"
        if refusal := self.create_child(tx, owner, "bundle", bundle, spec, {RUN_LABEL: run.run_id}):
            return refuse(tx, run, name, refusal.message)
        uid = resources.get(tx, Ref("bundle", bundle, owner.project)).uid
        return _record_job(tx, run, name, StepJob(bundle, uid, fetch))


def _find_leftover(tx: Tx, run: RunRecord, name: str) -> StepJob | None:
    """Return this step's job of an ended run, if a protection, a silent node or a slow stop may keep it running."""
    return next((step.job for step in job_steps.list_abandoned(tx, run, name) if not _has_stopped(tx, step)), None)


def _has_stopped(tx: Tx, step: JobStep) -> bool:
    try:
        return resources.by_uid(tx, step.job.uid) is None or _have_ended(_list_jobs(tx, step))
    except Corrupt:  # it is reported elsewhere
        return False


def _record_job(tx: Tx, run: RunRecord, name: str, job: StepJob) -> StepRecord:
    workflow_steps.forget(tx, run, name)  # it may have waited for a leftover job, or begun as an ordinary step
    job_steps.create(tx, run, name, job)
    return _get_step(tx, run, name)


def _find_submitted(tx: Tx, run: RunRecord, name: str) -> StepRecord | None:
    """Return the step, unless it is new or may simply run again."""
    workflow_steps.check_current(tx, run)
    step = workflow_steps.find(tx, run.run_id, name)
    if step is None or (step.state == "started" and step.job is None and not step.manual):
        return None
    return step


def refuse(tx: Tx, run: RunRecord, name: str, why: str) -> StepRecord:
    """Fail a step whose job cannot be submitted. Raises Superseded."""
    message = f'step "{name}": its job was not submitted: {why}'
    workflow_steps.begin(tx, run, name, manual=False)
    workflow_steps.end(tx, run, name, result=stored_failure(message), error=message)
    return _get_step(tx, run, name)


def _get_step(tx: Tx, run: RunRecord, name: str) -> StepRecord:
    step = workflow_steps.find(tx, run.run_id, name)
    assert step is not None
    return step


def stored_failure(message: str, *, was_interrupted: bool = False) -> Document:
    error = outcomes.StepFailed(message)
    if was_interrupted:
        error.was_interrupted = True
    stored: Document = outcomes.of_error(error).stored
    return stored


def find_verdict(tx: Tx, step: JobStep) -> JobVerdict | None:
    """Return None while the step has to wait for its job."""
    if step.job.is_leftover:
        return JobUnwanted() if _has_stopped(tx, step) else None
    run = workflow_runs.by_id(tx, step.run_id)
    jobs = _list_jobs(tx, step)
    if run is None or run.state in ("succeeded", "failed"):  # the next attempt continues an interrupted run
        return None if _is_protected(tx, jobs) else JobUnwanted()
    bundle = resources.by_uid(tx, step.job.uid)
    if bundle is None:
        return JobFailed(f"bundle/{step.job.bundle} was deleted")
    if bundle.deleting or bundle.status.observed_generation != bundle.generation:
        return None
    # A pending member is not awaited after a failure, because a broken bundle places no more jobs.
    if not all(has_ended_for_good(job) or job.status.phase == "pending" for job in jobs):
        return None
    for job in filter(has_ended_for_good, jobs):
        if ending_of(job) != Ending("succeeded", is_final=True):
            last_exit = job.status.last_exit
            return JobFailed(_describe_failure(job), last_exit is not None and last_exit.cause in REQUEUE_CAUSES)
    return JobSucceeded(jobs[0]) if _have_ended(jobs) else None


def _describe_failure(job: Job) -> str:
    health = health_of(job)
    if health.reason == "Dropped":  # its message already says that the job has failed
        return f"{job.ref} {health.message}"
    return f"{job.ref} did not succeed: {health.message}"


def _list_jobs(tx: Tx, step: JobStep) -> list[Job]:
    jobs = (child for child in resources.children(tx, step.job.uid) if isinstance(child, Job))
    return sorted(jobs, key=lambda job: job.spec.member)


def _is_protected(tx: Tx, jobs: list[Job]) -> bool:
    return any(find_protection(tx, job) for job in jobs)


def _have_ended(jobs: list[Job]) -> bool:
    return bool(jobs) and all(map(has_ended_for_good, jobs))


def finish(tx: Tx, step: JobStep, outcome: bytes | JobFailed | JobUnwanted) -> None:
    """Record a job's output or failure. A bundle that has ended is left to expire, with its logs."""
    if step.job.is_leftover:
        job_steps.record_outcome(tx, step, {CUT_OFF: 0}, "its job has not been submitted")
        return
    jobs = _list_jobs(tx, step)
    stops_jobs = not isinstance(outcome, bytes) and not _have_ended(jobs)
    if stops_jobs and _is_protected(tx, jobs):  # the verdict was read in an earlier transaction
        return
    match outcome:
        case JobUnwanted():
            is_new = job_steps.record_outcome(tx, step, {CUT_OFF: 0}, "the run ended before its job")
        case JobFailed():
            message = f'step "{step.name}": {outcome.message}'
            failure = stored_failure(message, was_interrupted=outcome.was_interrupted)
            is_new = job_steps.record_outcome(tx, step, failure, message)
        case _:
            is_new = job_steps.record_outcome(tx, step, JobResult(step.job.bundle, outcome).to_document())
    bundle = resources.by_uid(tx, step.job.uid)
    if not is_new or bundle is None or bundle.deleting:
        return
    if stops_jobs:
        resources.request_deletion(tx, bundle)
