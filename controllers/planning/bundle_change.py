"""Compares a changed bundle's current and desired jobs, to compute freed capacity and `plan` warnings."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.bundle.jobs import desired_document
from rmctl.controllers.kinds.bundle.rollout import plan_rollout
from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.planning.planned_fleet import PlannedFleet
from rmctl.controllers.planning.reader import PlanReader
from rmctl.controllers.workloads.disruption import (
    Budget,
    Proceed,
    Request,
    Urgency,
    Wait,
    explain,
    is_same_group,
    may_disrupt,
)
from rmctl.controllers.workloads.expansion import ExpectedJob, expand, needs_new_instance, restarts, template_names
from rmctl.controllers.workloads.peers import restarts_for_peers
from rmctl.placement import FleetView
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.template import Template
from rmctl.store.db.transaction import Tx


@dataclass(frozen=True)
class BundleChange:
    """A bundle's desired jobs (`expected`), alongside its existing jobs by name (`jobs`).

    `held` names the jobs whose restart the rollout postpones until the other jobs are ready.
    """

    expected: tuple[ExpectedJob, ...]
    jobs: Mapping[str, Job]
    held: frozenset[str]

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

        These are the jobs that the change deletes, and those that the rollout restarts without waiting.
        """
        expected = {desired.key.wire: desired for desired in self.expected}
        for name, job in self.jobs.items():
            if name not in expected or (name not in self.held and self.restarts(expected[name])):
                yield job


def read_change(reader: FleetReader, bundle: Bundle) -> BundleChange:
    named = (reader.by_name(Template, name, bundle.project) for name in template_names(bundle.spec))
    templates = {template.name: template.spec for template in named if template is not None}
    expected = expand(bundle.name, bundle.spec, templates)
    jobs = {job.name: job for job in reader.owned(Job, bundle.uid)}
    documents = {
        desired.key.wire: desired_document(bundle, desired.document, jobs.get(desired.key.wire), broken=False)
        for desired in expected
    }
    plan = plan_rollout(bundle, expected, documents, BundleView(tuple(jobs.values())), reader.now)
    return BundleChange(expected, jobs, plan.held)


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


def stops_first(spec: JobSpec) -> str:
    why = f"it must share a node with {spec.co_locate_with[0]}" if spec.co_locate_with else "no other node fits"
    return f"would stop before its new instance starts, despite migrationStrategy: overlap: {why}"


def keeps_running(node: str) -> str:
    return f"would keep running on {node} with its old spec until the new one fits"


def change_warnings(bundle: Bundle, change: BundleChange, desired: ExpectedJob) -> Iterator[str]:
    """Yield warnings if the change would leave the job's entry without ready jobs, or if its update would wait."""
    job = change.jobs.get(desired.key.wire)
    if job is None or job.spec.tasks is not None:
        return
    remaining_names = {expected.key.wire for expected in change.expected}
    remaining = [other for name, other in change.jobs.items() if name in remaining_names]
    budget = Budget.of(bundle)
    if _loses_last_ready_peer(job, change, remaining, budget):
        entry = f"{bundle.name}/{job.spec.entry}"
        yield f"is not ready, and lowering the count deletes the ready jobs: {entry} will have no ready jobs"
    if job.spec.is_cron or not needs_new_instance(job.spec, desired.spec, job.status.run_fingerprint):
        return
    siblings = [other for other in remaining if other.uid != job.uid]
    request = Request("update", overlap=desired.spec.migration_strategy == "overlap")
    match may_disrupt(job, siblings, request, budget):
        case Wait(reason="RunningToCompletion"):
            yield "is a run-to-completion job and would be updated only after it finishes"
        case Wait(reason="LastReady") as wait:
            yield f"would wait: {explain(wait, 'update')}"
        case _:
            pass


def _loses_last_ready_peer(job: Job, change: BundleChange, remaining: list[Job], budget: Budget) -> bool:
    """Return True if the change deletes every ready job in this job's bundle entry.

    To avoid duplicate warnings, this returns True only for the first of the entry's remaining jobs.
    """
    if job is not next(other for other in remaining if is_same_group(job, other)):
        return False
    staying = {other.uid for other in remaining}
    deleted = (other for other in change.jobs.values() if other.uid not in staying and not other.deleting)
    request = Request("deletion", Urgency.OVERRIDE)
    verdicts = (may_disrupt(other, remaining, request, budget) for other in deleted if is_same_group(job, other))
    return any(isinstance(verdict, Proceed) and verdict.leaves_none_ready for verdict in verdicts)
