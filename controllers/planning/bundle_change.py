"""The jobs of a changed bundle as they are and as they should be, the capacity freed, and what `plan` warns about."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

from rmctl.controllers.disruption import Budget, Go, Request, Urgency, Wait, explain, is_same_group, may_disturb
from rmctl.controllers.expansion import Expected, another_run, expand, restarts, template_names
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.bundle.jobs import wanted_document
from rmctl.controllers.kinds.bundle.rollout import plan_rollout
from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.peers import restarts_for_peers
from rmctl.controllers.planning.purchases import PlannedFleet
from rmctl.controllers.planning.reader import PlanReader
from rmctl.placement import FleetView
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.template import Template
from rmctl.store.db.transaction import Tx


@dataclass(frozen=True)
class BundleChange:
    """`jobs` are the existing jobs by name. The rollout restarts those in `held` only after the others are ready."""

    expected: tuple[Expected, ...]
    jobs: Mapping[str, Job]
    held: frozenset[str]

    def restarts(self, made: Expected) -> bool:
        """Whether the change ends the present instance of the job."""
        job = self.jobs.get(made.key.wire)
        return job is not None and restarts(job.spec, made.spec, job.status.run_fingerprint)

    def restarts_in_place(self, job: Job) -> bool:
        """Whether the job restarts on its node, since the change gives its references other values."""
        present = [one.spec for one in self.jobs.values() if not one.deleting]
        return restarts_for_peers(job.spec, present, [made.spec for made in self.expected])

    def released_at_once(self) -> Iterator[Job]:
        """The jobs that end, and those that are restarted first."""
        expected = {made.key.wire: made for made in self.expected}
        for name, job in self.jobs.items():
            if name not in expected or (name not in self.held and self.restarts(expected[name])):
                yield job


def read_change(reader: FleetReader, bundle: Bundle) -> BundleChange:
    named = (reader.by_name(Template, name, bundle.project) for name in template_names(bundle.spec))
    templates = {template.name: template.spec for template in named if template is not None}
    expected = expand(bundle.name, bundle.spec, templates)
    jobs = {job.name: job for job in reader.owned(Job, bundle.uid)}
    documents = {
        made.key.wire: wanted_document(bundle, made.document, jobs.get(made.key.wire), broken=False)
        for made in expected
    }
    plan = plan_rollout(bundle, expected, documents, BundleView(tuple(jobs.values())), reader.now)
    return BundleChange(expected, jobs, plan.held)


def fleet_after(tx: Tx, bundles: Iterable[Bundle], fleet: Fleet, view: FleetView | None = None) -> PlannedFleet:
    """A copy of the fleet without the claims that these bundles, changed in `tx`, give back before they place.

    `view` is a copy of the fleet that was taken together with the snapshot of `tx`. By default one is taken now.
    """
    reader, view = PlanReader(tx, fleet), fleet.scratch() if view is None else view
    for bundle in bundles:
        for job in read_change(reader, bundle).released_at_once():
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


def change_warnings(bundle: Bundle, change: BundleChange, made: Expected) -> Iterator[str]:
    """How the change disturbs a job that the bundle will still have, or has to wait for it."""
    job = change.jobs.get(made.key.wire)
    if job is None:
        return
    kept = {expected.key.wire for expected in change.expected}
    remaining = [other for name, other in change.jobs.items() if name in kept]
    budget = Budget.of(bundle)
    if _loses_last_ready_peer(job, change, remaining, budget):
        entry = f"{bundle.name}/{job.spec.entry}"
        yield f"is not ready, and the lower count deletes the jobs that are: no job of {entry} will be ready"
    if job.spec.by_clock or not another_run(job.spec, made.spec, job.status.run_fingerprint):
        return
    siblings = [other for other in remaining if other.uid != job.uid]
    request = Request("update", overlap=made.spec.migration_strategy == "overlap")
    match may_disturb(job, siblings, request, budget):
        case Wait(reason="RunningToCompletion"):
            yield "is running to completion, and would change only after that"
        case Wait(reason="LastReady") as wait:
            yield f"would wait: {explain(wait, 'update')}"
        case _:
            pass


def _loses_last_ready_peer(job: Job, change: BundleChange, remaining: list[Job], budget: Budget) -> bool:
    """Whether the change deletes every ready job of the entry. Only the first remaining job reports it."""
    if job is not next(other for other in remaining if is_same_group(job, other)):
        return False
    staying = {other.uid for other in remaining}
    deleted = (other for other in change.jobs.values() if other.uid not in staying and not other.deleting)
    request = Request("deletion", Urgency.OVERRIDE)
    answers = (may_disturb(other, remaining, request, budget) for other in deleted if is_same_group(job, other))
    return any(isinstance(answer, Go) and answer.leaves_none_ready for answer in answers)
