"""Decides whether a job has proven its version, by being ready with it for a minute."""

from __future__ import annotations

from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.controllers.workloads.expansion.members import PROBES
from rmctl.controllers.workloads.rollout.inputs import spec_version
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.kinds.job import Job, JobSpec, JobStatus
from rmctl.resources.model import updated
from rmctl.resources.reasons import meaning_of
from rmctl.resources.values import IdentityCache

PROOF_SECONDS = 60.0
"""A version that was never ready for this long is more likely to be broken than to be missing a dependency."""


def has_proven(job: Job, now: float) -> bool:
    """Return True if the job has been ready for a minute with its current spec, now or earlier."""
    if job.status.proven_version is not None and job.status.proven_version == program_version(job.spec):
        return True
    due = proof_time(job)
    return due is not None and now >= due


def proof_time(job: Job) -> float | None:
    """Return when a job that is ready with its current spec has been so for a minute."""
    since = ready_since(job.status)
    if since is None or not runs_its_spec(job) or is_crash_looping(job):  # its exit may be unreported
        return None
    return since + PROOF_SECONDS


def is_crash_looping(job: Job) -> bool:
    looping = conditions.find(job.status.conditions, "CrashLooping")
    return looping is not None and looping.status == "True"


def runs_its_spec(job: Job) -> bool:
    return job.status.observed_generation == job.generation and job.status.run_fingerprint == run_fingerprint(job.spec)


def ready_since(status: JobStatus) -> float | None:
    ready = conditions.find(status.conditions, "Ready")
    if ready is None or ready.status != "True" or not meaning_of("job", ready.reason).has_instance:
        return None
    return status.proof_started_at or ready.last_transition_time


@IdentityCache
def program_version(spec: JobSpec) -> str:
    """A restart is no new version: it is what an operator tries first during an outage."""
    return spec_version(spec if spec.restarted_at is None else updated(spec, restarted_at=None))


@IdentityCache
def job_version(spec: JobSpec) -> str:
    """Return the digest that a `VersionRecord` lists. It covers the probes, and is the same on every node."""
    program = program_version(updated(spec, node=None) if spec.node_service else spec)
    return fingerprint([program, probes_of(spec)])[:12]


def probes_of(spec: JobSpec) -> Document:
    return spec.model_dump(mode="json", by_alias=True, exclude_defaults=True, include=set(PROBES))
