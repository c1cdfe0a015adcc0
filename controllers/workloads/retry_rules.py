"""Which jobs are tried again after they have reached the restart limit, and what that means for their bundle."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.dependencies import list_dependents
from rmctl.controllers.workloads.spec_fields import entries
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import DERIVED_VERDICTS, Job, JobSpec
from rmctl.resources.kinds.job_dependencies import EntryKey
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.template import Template

POLICY_FIELDS = frozenset({"onRuntimeFailure", "maxRestartsPerHour", "failurePolicies"})


def keeps_trying(job: Job, reader: Reader) -> bool:
    """Return True for a service whose manifests state no failure policy, and whose end nothing relies on.

    This reads the applied documents, because the job's spec cannot tell a default from a value that was written.
    """
    spec = job.spec
    if not _is_service_without_limit(spec):
        return False
    bundle = reader.by_name(Bundle, spec.bundle, job.project)
    if bundle is None or bundle.spec.delete_after_seconds is not None:
        return False
    entry = entries(bundle.name, bundle.document).get(spec.entry)
    template = reader.by_name(Template, spec.template or spec.entry, job.project)
    pool = reader.by_name(Pool, spec.pool)
    if entry is None or _states_policy(entry.get("requirements")) or (pool and _states_policy(pool.document)):
        return False
    if template is not None and _states_policy(template.document.get("requirements")):
        return False
    return not _is_awaited_as_ended(job, reader)


def _is_service_without_limit(spec: JobSpec) -> bool:
    """A job that a rollout has not reached yet may have a policy that its entry has lost."""
    has_policy = (
        spec.requirements.on_runtime_failure != "avoidSpare" or spec.requirements.max_restarts_per_hour is not None
    )
    return not (has_policy or spec.runs_to_completion or spec.single_use or spec.owner or spec.node_service)


def _states_policy(document: Document | None) -> bool:
    return not POLICY_FIELDS.isdisjoint(document or ())


def _is_awaited_as_ended(job: Job, reader: Reader) -> bool:
    own = EntryKey(job.spec.bundle, job.spec.entry)
    return any(
        goal == "ended" and EntryKey.parse(name, other.spec.bundle) == own
        for other in list_dependents(reader, job.project, own.bundle)
        for name, goal in other.spec.after.items()
    )


def find_final_failure(failed: Sequence[Job], jobs: Sequence[Job]) -> Job | None:
    """Return the job among a bundle's `failed` essential jobs that keeps its other `jobs` from being placed.

    A job that will be tried again does not, since it may depend on one of them. Neither do the jobs that follow it.
    """
    may_recover = any(job.is_retried for job in jobs)
    for job in failed:
        is_derived = job.status.verdict is not None and job.status.verdict.reason in DERIVED_VERDICTS
        if not (job.is_retried or (is_derived and may_recover)):
            return job
    return None
