"""Keeps an edit from starting the command of `rmctl run` a second time.

Once the command has started, its jobs ignore any change that would run it again, until the bundle is restarted.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from rmctl.controllers.workloads.expansion.bundle_jobs import RUN_KEEP_MIB, ExpectedJob, KeptJob, needs_new_instance
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.names import ONE_OFF_JOB


def is_one_off(spec: JobSpec) -> bool:
    """Return True if the job has the fields that every version of `rmctl run` sets. Arrays never repeat tasks."""
    is_run = spec.run_to_completion and spec.entry == ONE_OFF_JOB and spec.log.keep_mib == RUN_KEEP_MIB
    return is_run and spec.requirements.on_runtime_failure == "drop" and spec.tasks is None and spec.schedule is None


def jobs_in_force(bundle: Bundle, expected: Sequence[ExpectedJob], jobs: Collection[Job]) -> tuple[ExpectedJob, ...]:
    """Return `expected`, or the existing jobs if `expected` would start a one-off command again.

    In either case, a started command keeps its `historyGeneration`, because a new one would retry it after a failure.
    """
    current = {job.name: job for job in jobs if not job.deleting}
    if not _has_run(bundle, current.values()):
        return tuple(expected)
    if current.keys() != {desired.key.wire for desired in expected} or not all(
        is_one_off(desired.spec) and not needs_new_instance(current[desired.key.wire].spec, desired.spec)
        for desired in expected
    ):
        return tuple(KeptJob.of(current[name]) for name in sorted(current))
    generations = {name: {"historyGeneration": job.spec.history_generation} for name, job in current.items()}
    return tuple(replace(desired, document=desired.document | generations[desired.key.wire]) for desired in expected)


def _has_run(bundle: Bundle, jobs: Collection[Job]) -> bool:
    """Return True if the jobs are a one-off command that has started, and that has not been asked to run again."""
    is_command = all(is_one_off(job.spec) for job in jobs) and any(map(_has_started, jobs))
    return is_command and not any(_is_rerun_requested(bundle, job) for job in jobs)


def keeps_result(bundle: Bundle, job: Job) -> bool:
    """Return True if the job's result still stands, although its bundle may have a newer generation."""
    return _has_run(bundle, (job,)) and job.status.history_generation >= job.spec.history_generation


def _has_started(job: Job) -> bool:
    status = job.status
    has_failed = status.verdict is not None and status.verdict.reason not in ("DependencyFailed", "InvalidSpec")
    return status.ever_ran or has_failed or status.phase in ("starting", "running", "stopping", "completed")


def _is_rerun_requested(bundle: Bundle, job: Job) -> bool:
    """Return True after `rmctl restart`, or after `rmctl restart --failed` if the job has failed."""
    is_retried = job.status.verdict is not None and _is_later(bundle.spec.retried_at, job.spec.retried_at)
    return is_retried or _is_later(bundle.spec.restarted_at, job.spec.restarted_at)


def _is_later(requested_at: float | None, received_at: float | None) -> bool:
    """Compare at the precision with which the bundle writes times into its jobs."""
    if requested_at is None or received_at is None:
        return requested_at is not None
    return requested_at > received_at and rfc3339(requested_at) != rfc3339(received_at)
