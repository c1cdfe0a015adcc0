"""The order in which several jobs are stopped, or started again."""

from __future__ import annotations

import math
from collections.abc import Mapping

from rmctl.resources.canonical_json import Document
from rmctl.resources.graphs import reachable
from rmctl.resources.instants import instant
from rmctl.resources.names import entry_name


def stop_ranks(jobs: Mapping[str, Document], *, now: bool) -> dict[str, float]:
    """Return a sort key for each job. `now` says whether the stop also ends their processes."""
    if now:
        return _dependents_first(jobs)
    # A rollout moves on once the job that it is waiting for is stopped, so the jobs that it has not reached go first.
    starts = {name: (job.get("status") or {}).get("startedAt") for name, job in jobs.items()}
    return {name: instant(at) if at else math.inf for name, at in starts.items()}


def start_ranks(jobs: Mapping[str, Document]) -> dict[str, float]:
    """Put dependencies first, because a job does not wait for a `settled` one that is still stopped."""
    return {name: -rank for name, rank in _dependents_first(jobs).items()}


def _dependents_first(jobs: Mapping[str, Document]) -> dict[str, float]:
    """Put each job before those that it depends on. A stop waits only for dependents that are stopping too."""
    entries, graph = {}, {}
    for name, job in jobs.items():
        bundle = job["spec"]["bundle"]
        entries[name] = key = f"{bundle}/{entry_name(job['spec'])}"
        graph[key] = [other if "/" in other else f"{bundle}/{other}" for other in job["spec"].get("after") or ()]
    return {name: -len(reachable(graph, key)) for name, key in entries.items()}
