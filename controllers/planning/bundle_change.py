"""Compares a changed bundle's current and desired jobs, to compute freed capacity and warnings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.bundle.jobs import desired_document
from rmctl.controllers.kinds.bundle.rollout import RolloutPlan, plan_rollout
from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.kinds.job.array.view import is_new
from rmctl.controllers.planning.planned_fleet import PlannedFleet
from rmctl.controllers.planning.reader import PlanReader
from rmctl.controllers.workloads.expansion import ExpectedJob, expand, needs_new_instance, restarts, template_names
from rmctl.controllers.workloads.one_offs import jobs_in_force
from rmctl.controllers.workloads.peers import restarts_for_peers
from rmctl.placement import FleetView
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.template import Template
from rmctl.store.db.transaction import Tx


@dataclass(frozen=True)
class BundleChange:
    """A changed bundle and the jobs that it expands to (`requested`), alongside its existing jobs by name (`jobs`)."""

    bundle: Bundle
    requested: tuple[ExpectedJob, ...]
    jobs: Mapping[str, Job]
    now: float

    @cached_property
    def expected(self) -> tuple[ExpectedJob, ...]:
        """The jobs that the bundle will have."""
        return jobs_in_force(self.bundle, self.requested, self.jobs.values())

    @cached_property
    def rollout(self) -> RolloutPlan:
        """The first step of the rollout."""
        documents = {
            name: desired_document(self.bundle, desired.document, self.jobs.get(name), broken=False)
            for name, desired in self._by_name.items()
        }
        return plan_rollout(self.bundle, self.expected, documents, BundleView(tuple(self.jobs.values())), self.now)

    @property
    def held(self) -> frozenset[str]:
        """The names of the jobs whose restart the rollout postpones until the other jobs are ready."""
        return self.rollout.held

    @cached_property
    def updated(self) -> tuple[tuple[Job, JobSpec], ...]:
        """The existing jobs that need a new instance, each with its new spec."""
        pairs = ((self.jobs.get(name), desired.spec) for name, desired in self._by_name.items())
        return tuple(
            (job, spec)
            for job, spec in pairs
            if job is not None and not job.deleting and needs_new_instance(job.spec, spec, job.status.run_fingerprint)
        )

    @cached_property
    def removed(self) -> tuple[Job, ...]:
        """The existing jobs that the bundle no longer has."""
        return tuple(job for name, job in self.jobs.items() if name not in self._by_name and not job.deleting)

    @cached_property
    def repeated_entries(self) -> frozenset[str]:
        """The entries that have completed, and will run again or run further tasks."""
        entries = {job.spec.entry for job, _ in self.updated if job.status.phase == "completed" and not job.spec.tasks}
        for name, desired in self._by_name.items():
            job, tasks = self.jobs.get(name), desired.spec.tasks
            if (
                job is None
                or job.spec.tasks is None
                or tasks is None
                or job.status.phase not in ("completed", "dropped")
            ):
                continue
            if tasks.size > job.spec.tasks.size or is_new(self.bundle.spec.rerun_at, job.spec.rerun_at):
                entries.add(job.spec.entry)
        return frozenset(entries)

    @cached_property
    def _by_name(self) -> Mapping[str, ExpectedJob]:
        return {desired.key.wire: desired for desired in self.expected}

    def restarts(self, desired: ExpectedJob) -> bool:
        """Return True if the change terminates the job's current instance."""
        job = self.jobs.get(desired.key.wire)
        return job is not None and restarts(job.spec, desired.spec, job.status.run_fingerprint)

    def restarts_in_place(self, job: Job) -> bool:
        """Return True if the job must restart on its current node because a peer address that it uses will change."""
        current = [other.spec for other in self.jobs.values() if not other.deleting]
        return restarts_for_peers(job.spec, current, [desired.spec for desired in self.expected])

    def released_immediately(self) -> Iterator[Job]:
        """Yield the jobs that free their capacity as soon as the change is applied.

        These are the jobs that the rollout restarts without waiting, and those that the change removes, which give way
        if another job of the bundle needs their capacity.
        """
        expected = self._by_name
        for name, job in self.jobs.items():
            if name not in expected or (name not in self.held and self.restarts(expected[name])):
                yield job


def read_change(reader: FleetReader, bundle: Bundle) -> BundleChange:
    named = (reader.by_name(Template, name, bundle.project) for name in template_names(bundle.spec))
    templates = {template.name: template.spec for template in named if template is not None}
    jobs = {job.name: job for job in reader.owned(Job, bundle.uid)}
    return BundleChange(bundle, expand(bundle.name, bundle.spec, templates), jobs, reader.now)


def fleet_after(tx: Tx, bundles: Iterable[Bundle], fleet: Fleet, view: FleetView | None = None) -> PlannedFleet:
    """Return a copy of the fleet from which the jobs that these bundle changes stop immediately have been removed.

    If `view` is given, it is modified in place, and must be a copy of the fleet that matches the transaction's
    snapshot. Otherwise, a new copy is taken.
    """
    reader, view = PlanReader(tx, fleet), fleet.copy_view() if view is None else view
    for bundle in bundles:
        for job in read_change(reader, bundle).released_immediately():
            release(reader, job, view)
    return PlannedFleet(view)


def release(reader: FleetReader, job: Job, view: FleetView) -> None:
    for allocation in reader.allocations(uid=job.uid):
        view.drop_claim(allocation.id)


def keeps_running(node: str) -> str:
    return f"would keep running on {node} with its old spec until the new one fits"
