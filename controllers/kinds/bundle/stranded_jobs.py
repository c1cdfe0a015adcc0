"""Returns a service to the last good version if it goes down while a failed migration has halted its update.

Such a job already has the new spec, which cannot start, so its old instance was all that kept it serving.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.workloads.dependencies import follows_retry, progress_of
from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob, run_fingerprint
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.controllers.workloads.rollout.batches import RolloutMember
from rmctl.controllers.workloads.rollout.inputs import spec_version
from rmctl.controllers.workloads.rollout.last_good import expand_good_version
from rmctl.resources import conditions
from rmctl.resources.job_classes import completes_on_success
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_fields.dependencies import EntryKey
from rmctl.resources.names import job_display_name
from rmctl.resources.values import changed


class Rescue(NamedTuple):
    members: list[RolloutMember]
    reverted: Mapping[str, ExpectedJob]
    """The jobs that receive the last good version now."""
    held: frozenset[str]
    """The jobs that keep that version. The rollout still sees them as stuck, so that its halt lasts."""


def rescue_stranded_jobs(
    bundle: Bundle, members: Sequence[RolloutMember], desired: Mapping[str, JobSpec], view: BundleView
) -> Rescue:
    """Call this only while the rollout of the desired version is halted."""
    dropped = [job for job in view.jobs if progress_of(job) == "dropped"]
    failures = {member.name: _find_failure(desired[member.name], dropped) for member in members}
    if not any(failures.values()):
        return Rescue(list(members), {}, frozenset())
    jobs = {job.name: job for job in view.jobs}
    good = {} if view.good_version is None else expand_good_version(bundle, view.good_version)
    released = {job.name for job in bundle.status.rollout.awaited if job.since is not None}
    result, reverted, held = [], {}, set()
    for member in members:
        name = member.name
        is_updated = member.state not in ("missing", "outdated") and not member.exempt
        if is_updated and name in good and _should_revert(jobs[name], good[name].spec):
            reverted[name] = good[name]
        if (failure := failures[name]) and (name in reverted or (member.state == "outdated" and name in released)):
            held.add(name)
            result.append(changed(member, state="unready", stuck=failure, failure=None, gated=False))
        elif name in reverted:
            result.append(changed(member, state="outdated", gated=False))
        else:
            result.append(member)
    return Rescue(result, reverted, frozenset(held))


def _find_failure(spec: JobSpec, dropped: Sequence[Job]) -> str | None:
    awaited = {EntryKey.parse(name, spec.bundle) for name, goal in spec.after.items() if goal == "completed"}
    for job in dropped:
        if job.spec.role == spec.role and EntryKey(job.spec.bundle, job.spec.entry) in awaited:
            return f"its dependency {job_display_name(job.name)} has failed"
    return None


def _should_revert(job: Job, good: JobSpec) -> bool:
    """A job that the old version would not have restarted must not run a second time."""
    last = job.status.last_exit
    if last is None or not _is_stranded(job) or spec_version(good) == spec_version(job.spec):
        return False
    has_completed = last.is_success and completes_on_success(good, ())
    return is_service(good) and not has_completed and good.requirements.on_runtime_failure != "drop"


def _is_stranded(job: Job) -> bool:
    """Return True if the job is down because its current version's `after` is not met."""
    status = job.status
    is_current = status.observed_generation == job.generation and status.run_fingerprint == run_fingerprint(job.spec)
    ready = conditions.find(status.conditions, "Ready")
    return is_current and (follows_retry(job) or (ready is not None and ready.reason == "WaitingForJob"))
