"""Warns if a bundle is kept for longer than the cloud instances that would hold its results."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.controllers.admission.lookups import Lookups
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.records.idle_termination import describe_lost_results
from rmctl.store import resources
from rmctl.store.db.transaction import Tx


def warn_of_lost_results(tx: Tx, bundle: Bundle, lookups: Lookups) -> Iterator[str]:
    """A service has no results, a volume keeps its instance running, and a pinned job launches none."""
    keep_seconds = bundle.spec.delete_after_seconds
    if keep_seconds is None or (pool := resources.by_name(tx, Pool, bundle.spec.pool)) is None:
        return
    warning = describe_lost_results(pool.document, keep_seconds)
    if warning is None:
        return
    specs = (job.spec for job in expected_jobs(bundle.ref, bundle.spec, lookups))
    if any(spec.runs_to_completion and not (spec.node or spec.volumes) for spec in specs):
        yield warning
