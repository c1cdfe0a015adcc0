"""Warns if a service sets `afterRestartLimit: retry`, but would stay down after a crash."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.controllers.admission.lookups import Lookups
from rmctl.controllers.admission.referenced_specs import find_nested
from rmctl.controllers.runtime.reader import Reader
from rmctl.controllers.workloads.dependencies import list_dependents
from rmctl.controllers.workloads.expansion.bundle_jobs import template_names
from rmctl.controllers.workloads.retry_rules import NEVER_READY, find_exception, suggest_end_time
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.owners import account_of
from rmctl.store.db.transaction import Tx


def warn_of_retry_exceptions(tx: Tx, bundle: Bundle, lookups: Lookups) -> Iterator[str]:
    if not _mentions_retry(bundle, lookups):
        return
    jobs = expected_jobs(bundle.ref, bundle.spec, lookups, account_of(bundle))
    entries = {job.entry: job.spec for job in jobs if job.spec.states_retry}
    stored = (job.spec for job in list_dependents(Reader(tx, 0.0), bundle.project, bundle.name))
    dependents = [*(job.spec for job in jobs), *(spec for spec in stored if spec.bundle != bundle.name)]
    for index, spec in entries.items():
        if cause := find_exception(spec, bundle.spec, dependents):
            problem = f"does not apply, because {cause}"
        elif _starts_unattended(spec, tx.now) and not spec.retries_until_end:
            problem = f"does not apply if {NEVER_READY}"
        else:
            continue
        yield f"spec.jobs[{index}].requirements.afterRestartLimit: `retry` {problem}{suggest_end_time(spec)}"


def _mentions_retry(bundle: Bundle, lookups: Lookups) -> bool:
    """Saves most applies an expansion."""
    templates = (lookups.template(bundle.project, name) or {} for name in template_names(bundle.spec))
    documents = (*bundle.document["jobs"], *templates)
    return any(find_nested(each, "requirements", "afterRestartLimit") == "retry" for each in documents)


def _starts_unattended(spec: JobSpec, now: float) -> bool:
    """`apply --wait` reports the crash of a service that starts immediately."""
    return spec.start_date_time is not None and spec.start_date_time > now
