"""Which jobs are tried again after they have reached the restart limit, and what that means for their bundle."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Literal

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.dependencies import list_dependents
from rmctl.controllers.workloads.rollout.proof import has_proven, job_version
from rmctl.controllers.workloads.rollout.spec_fields import entries
from rmctl.resources.canonical_json import Document
from rmctl.resources.job_classes import breaks_bundle, is_finite, states_essential
from rmctl.resources.kinds.bundle import Bundle, BundleSpec
from rmctl.resources.kinds.job import DERIVED_VERDICTS, Job, JobSpec
from rmctl.resources.kinds.job_fields.dependencies import EntryKey
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.template import Template
from rmctl.resources.model import updated
from rmctl.resources.values import changed

POLICY_FIELDS = frozenset({"onRuntimeFailure", "maxRestartsPerHour", "failurePolicies"})
NEVER_READY = "no version of it was ever ready for a minute"
Proof = Literal["thisVersion", "otherVersion"]


def find_proof(job: Job, reader: Reader) -> Proof | None:
    """Return which version of the job's entry has been ready for a minute, in any of its jobs."""
    bundle = None if job.spec.node_service else reader.by_name(Bundle, job.spec.bundle, job.project)
    if bundle is None:
        return None
    entry, version = job.spec.entry, job_version(job.spec)
    records = [record for record in bundle.status.versions or () if (record.entry, record.state) == (entry, "proven")]
    if has_proven(job, reader.now) or any(version in record.job_versions for record in records):
        return "thisVersion"
    members = (member for member in reader.owned(Job, bundle.uid) if member.spec.entry == entry)
    if records or any(member.status.proven_version or has_proven(member, reader.now) for member in members):
        return "otherVersion"
    return None


def keeps_trying(job: Job, reader: Reader) -> bool:
    """Return True for a service that sets `retry` or states no failure policy, and whose end nothing relies on."""
    return not explain_final_limit(job, reader)


def would_retry_help(job: Job, reader: Reader) -> bool:
    """Return True if only the lack of `afterRestartLimit: retry` keeps the job from being tried again."""
    requirements = job.spec.requirements
    if requirements.on_runtime_failure == "drop" or keeps_trying(job, reader):
        return False
    spec = updated(job.spec, requirements=updated(requirements, after_restart_limit="retry"))
    is_eligible = spec.retries_until_end or find_proof(job, reader) is not None
    return is_eligible and keeps_trying(changed(job, spec=spec), reader)


def explain_final_limit(job: Job, reader: Reader) -> str:
    """Return why the job is not tried again after its restart limit, as a clause to follow "because", or ""."""
    spec = job.spec
    if spec.runs_to_completion or spec.node_service:
        return "it is not a service of a bundle"
    bundle = reader.by_name(Bundle, spec.bundle, job.project)
    entry = None if bundle is None else entries(bundle.name, bundle.document).get(spec.entry)
    if bundle is None or entry is None:
        return "its entry has been removed"
    dependents = (other.spec for other in list_dependents(reader, job.project, spec.bundle))
    if exception := find_exception(spec, bundle.spec, dependents):
        return exception
    if spec.requirements.after_restart_limit == "fail":
        return "it sets afterRestartLimit: fail"
    if spec.requirements.after_restart_limit is None and (policy := _find_stated_policy(job, entry, reader)):
        return policy
    return ""


def find_exception(spec: JobSpec, bundle: BundleSpec, dependents: Iterable[JobSpec]) -> str | None:
    """Return why even `retry` does not apply to a service that has been ready, as a clause to follow "because"."""
    if spec.single_use:
        return "it is singleUse"
    if spec.retries_until_end:
        return None
    if spec.owner:
        return "it is in a personal project"
    if bundle.delete_after_seconds is not None:
        return "its bundle sets deleteAfterSeconds"
    if _is_awaited_as_ended(spec, dependents):
        return "another job awaits it as `ended`"
    return None


def suggest_end_time(spec: JobSpec) -> str:
    """Return the remedy for an exception to `retry`, as a suffix for its message, or "" if an end time is none."""
    return "" if spec.single_use or spec.retries_until_end else "; set endDateTime to retry it until then"


def _find_stated_policy(job: Job, entry: Document, reader: Reader) -> str | None:
    """This reads the applied documents, because the job's spec cannot tell a default from a value that was written."""
    spec = job.spec
    template = reader.by_name(Template, spec.template or spec.entry, job.project)
    pool = reader.by_name(Pool, spec.pool)
    documents: dict[str, Document | None] = {
        "entry": entry.get("requirements"),
        "template": None if template is None else template.document.get("requirements"),
        "pool": None if pool is None else pool.document,
    }
    for source, document in documents.items():
        if fields := sorted(POLICY_FIELDS.intersection(document or ())):
            return f"its {source} sets {' and '.join(fields)}"
    if spec.requirements.on_runtime_failure != "avoidSpare" or spec.requirements.max_restarts_per_hour is not None:
        return "its version sets a failure policy"  # the entry has lost it, but the rollout has not reached the job
    return None


def _is_awaited_as_ended(spec: JobSpec, dependents: Iterable[JobSpec]) -> bool:
    own = EntryKey(spec.bundle, spec.entry)
    return any(
        goal == "ended" and EntryKey.parse(name, other.bundle) == own
        for other in dependents
        for name, goal in other.after.items()
    )


def list_breaking(failed: Sequence[Job], jobs: Sequence[Job], awaited: Collection[str]) -> list[Job]:
    """Return the jobs among a bundle's `failed` essential jobs that hold back its services, as well as its runs.

    A job that has only followed finite work into failure does not, or that work would break the bundle through it.
    """
    if not failed:
        return []
    has_failed_work = any(job.status.verdict and is_finite(job.spec, awaited) for job in jobs)

    def has_followed_work(job: Job) -> bool:
        verdict = job.status.verdict
        if verdict is None or verdict.reason != "DependencyFailed" or states_essential(job.spec):
            return False
        return has_failed_work or "completed" in job.spec.after.values()

    return [job for job in failed if breaks_bundle(job.spec, awaited) and not has_followed_work(job)]


def find_final_failure(failed: Sequence[Job], jobs: Sequence[Job]) -> Job | None:
    """Return the job among a bundle's `failed` essential jobs that keeps its other `jobs` from being placed.

    A job that will be tried again does not, since it may depend on one of them. Neither do the jobs that follow it.
    """
    may_recover = bool(failed) and any(job.is_retried for job in jobs)
    for job in failed:
        is_derived = job.status.verdict is not None and job.status.verdict.reason in DERIVED_VERDICTS
        if not (job.is_retried or (is_derived and may_recover)):
            return job
    return None
