"""The order in which a replica's jobs stop, which is the reverse of their `after`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from rmctl.resources.graphs import reachable
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_entry import JobEntry
from rmctl.resources.kinds.job_fields.dependencies import EntryKey


@dataclass(frozen=True)
class StopChain:
    """The jobs of one replica. A job depends on the entries in its `after`, and on those that they depend on."""

    jobs: Sequence[Job]
    needs: dict[str, set[str]]
    """For each entry, itself and the entries that it depends on."""

    @classmethod
    def of(cls, job: Job, siblings: Iterable[Job], entries: Iterable[JobEntry] = ()) -> StopChain:
        """The bundle's `entries` preserve the links through jobs that a deletion has already removed."""
        bundle = job.spec.bundle
        jobs = [job, *(other for other in siblings if other.spec.role == job.spec.role)]
        declared = [(each.spec.entry, each.spec.after) for each in jobs]
        declared += [(entry.job_name, entry.after) for entry in entries]
        graph: defaultdict[str, set[str]] = defaultdict(set)
        for entry, after in declared:
            keys = (EntryKey.parse(name, bundle) for name in after or ())
            graph[entry].update(key.entry for key in keys if key.bundle == bundle)
        return cls(jobs, {entry: reachable(graph, entry) for entry in graph})

    def dependents(self, job: Job) -> list[Job]:
        return [other for other in self.jobs if self.stops_before(other.spec.entry, job.spec.entry)]

    def dependencies(self, job: Job) -> list[Job]:
        return [other for other in self.jobs if self.stops_before(job.spec.entry, other.spec.entry)]

    def stops_before(self, first: str, second: str) -> bool:
        """Entries in a cycle have no order. One can exist while a rollout reverses a dependency."""
        return self.needs[first] > self.needs[second]


def dependency_names(job: Job, siblings: Iterable[Job]) -> tuple[str, ...]:
    """Return the names of the jobs that stop after this one, for its node to order them at a shutdown."""
    dependencies = StopChain.of(job, siblings).dependencies(job) if job.spec.after else ()
    return tuple(sorted(other.spec.job_name for other in dependencies))
