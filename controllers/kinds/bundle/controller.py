"""Reconciles a bundle: creates its jobs, rolls out changes, reports failures, and deletes the jobs on deletion."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.bundle import status as bundle_status
from rmctl.controllers.kinds.bundle.addresses import with_addresses
from rmctl.controllers.kinds.bundle.backend_checks import with_checks
from rmctl.controllers.kinds.bundle.failover import FailoverPlan, plan_failover, with_held_switch
from rmctl.controllers.kinds.bundle.jobs import (
    ExpansionCache,
    added_document,
    as_written,
    changes,
    desired_document,
    existing_jobs,
    held_document,
    texts_of,
)
from rmctl.controllers.kinds.bundle.link_view import observe_links
from rmctl.controllers.kinds.bundle.links import with_links, with_rebinding
from rmctl.controllers.kinds.bundle.members import member_counts
from rmctl.controllers.kinds.bundle.replica_data import changed_volumes, plan_data, with_replica_data
from rmctl.controllers.kinds.bundle.rollout import RolloutPlan, plan_rollout
from rmctl.controllers.kinds.bundle.route_moves import with_wait
from rmctl.controllers.kinds.bundle.scaling import with_entries_at_zero
from rmctl.controllers.kinds.bundle.surplus import MAX_NAMED, Surplus, has_removed_active_backup
from rmctl.controllers.kinds.bundle.traffic import (
    plan_routes,
    route_condition,
    with_failover_setting,
    with_replica_state,
)
from rmctl.controllers.kinds.bundle.traffic_verdicts import with_request_failures
from rmctl.controllers.kinds.bundle.view import BundleView, observe
from rmctl.controllers.kinds.bundle.watches import BUNDLE_WATCHES
from rmctl.controllers.runtime.decision import Apply, Decision, Delete, Facts
from rmctl.controllers.runtime.watches import Hooks
from rmctl.controllers.workloads.disruption.policy import is_held_by_halt
from rmctl.controllers.workloads.expansion.bundle_jobs import JOBS_FINALIZER, ExpectedJob, KeptJob
from rmctl.controllers.workloads.job_troubles import find_culprit
from rmctl.controllers.workloads.one_offs import jobs_in_force
from rmctl.controllers.workloads.rollout.cause import cause_of
from rmctl.controllers.workloads.rollout.changed_probes import with_probe_trials
from rmctl.controllers.workloads.rollout.image_pins import pin_bundle
from rmctl.controllers.workloads.rollout.inputs import describe_halt, latest_restart, rollout_events
from rmctl.controllers.workloads.rollout.template_progress import templates_to_enqueue
from rmctl.controllers.workloads.rollout.undone_restart import rewound_jobs, with_rewound_jobs
from rmctl.controllers.workloads.rollout.version_records import track_versions
from rmctl.resources import conditions, deletion
from rmctl.resources.canonical_json import Document
from rmctl.resources.conditions import Cause, Condition, condition
from rmctl.resources.instants import earliest
from rmctl.resources.kinds.bundle import Bundle, BundleStatus, JobCounts
from rmctl.resources.kinds.failover import other_role
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.route import Route
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, job_display_name, job_ref
from rmctl.resources.records.event import Event
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.records.messages import abridged, counted
from rmctl.resources.validation import Invalid
from rmctl.resources.values import changed
from rmctl.store.specs.generations import record_images

AWAITED_RECHECK_SECONDS = 300.0
"""Nothing enqueues a bundle when it is removed from a waiting job's `after`, so it has to poll."""


class _Update(NamedTuple):
    """The next step towards the bundle's spec. `documents` has the specs of the jobs that do not keep their own."""

    plan: RolloutPlan
    documents: Mapping[str, Document]
    images: tuple[ImagePin, ...]


class BundleController:
    kind = "bundle"
    watches = BUNDLE_WATCHES
    hooks = Hooks(status=record_images)

    def __init__(self) -> None:
        self._cache = ExpansionCache()

    def observe(self, resource: Bundle, reader: FleetReader) -> BundleView:
        view = observe(resource, reader)
        links = observe_links(resource, view.jobs, reader)
        return view if links is None else changed(view, links=links)

    def decide(self, resource: Bundle, view: BundleView, facts: Facts) -> Decision:
        if resource.deleting:
            self._cache.forget(resource)
            decision = _deleting(resource, view)
        else:
            decision = _reconcile(resource, view, self._cache, facts.now)
        if view.links is not None:
            decision = with_links(decision, resource, view.jobs, view.links)
        assert isinstance(decision.status, BundleStatus)
        templates = templates_to_enqueue(resource, decision.status, view.used_templates)
        return changed(decision, enqueue=(*decision.enqueue, *templates)) if templates else decision


def _reconcile(bundle: Bundle, view: BundleView, cache: ExpansionCache, now: float) -> Decision:
    """A spec that cannot be expanded only holds the jobs. Failover, addresses and routes follow them all the same."""
    jobs = {job.name: job for job in view.jobs}
    broken = bundle_status.find_broken(bundle, view.jobs, now, view.awaited_entries)
    stops_placing = partial(bundle_status.stops_placing, broken)
    expected: tuple[ExpectedJob, ...]
    try:
        expected, problem = jobs_in_force(bundle, cache.expanded(bundle, view.templates), view.jobs), ""
    except Invalid as invalid:
        expected, problem = existing_jobs(bundle, view.jobs), str(invalid)
    view = with_checks(bundle, expected, view, now)
    stand_ins = () if bundle.status.active is None else _find_stand_ins(bundle, view, expected, problem, now)
    failover = plan_failover(bundle, expected, view, now, stand_ins) if expected else FailoverPlan(bundle.status.active)
    if failover.active is not None:  # a job may refer to its own bundle by name
        view = changed(view, peers=changed(view.peers, active={**view.peers.active, bundle.name: failover.role}))
    if problem:
        update = _hold_jobs(bundle, view, expected)
    else:
        update = _roll_out(bundle, view, expected, failover, now, broken=stops_placing)
    plan, requested = update.plan, expected
    if plan.added:
        expected = tuple(plan.added.get(job.key.wire, job) for job in expected)
    current_document = partial(held_document, bundle, broken=stops_placing)
    retained = (*(job for job in expected if job.key.wire not in plan.withheld), *map(KeptJob.of, plan.surplus.jobs))
    unchanged = plan.held.difference(plan.added) | {job.name for job in plan.surplus.jobs}
    documents = {**update.documents, **{name: current_document(jobs[name]) for name in unchanged}}
    addressing = with_addresses(retained, documents, unchanged, jobs, view.peers, current_document)
    data = plan_data(bundle, expected, view, now)
    specs: Mapping[str, Document] = with_replica_data(addressing.documents, data)
    if failover.active is not None and bundle.spec.replica_count == 2 and not problem:
        specs = with_failover_setting(specs, requested[0].document)
    specs = with_rebinding(with_replica_state(specs, retained, failover, view), view.jobs, view.links, now)
    children = changes(bundle, retained, specs, jobs)
    written = changed(view, jobs=as_written(view.jobs, children)) if children else view
    status = _status(bundle, written, expected, broken, changed(plan, waiting=addressing.waiting), problem)
    if failover.active is not None:
        ready, *others = status.conditions
        reported = (with_held_switch(ready, failover), *others, *filter(None, [failover.condition]))
        status = updated(status, active=failover.active, conditions=reported)
    # `after` waits for a job that is listed as held, so a problem with the spec must not add any.
    held = bundle.status.held if problem else tuple(sorted(map(job_display_name, plan.held | addressing.held)))
    delete_at = None if children or view.is_awaited else bundle_status.deletion_time(bundle, view.jobs, now)
    versions = track_versions(
        bundle, requested, view.jobs, status.templates, now, origin=view.change, writes_jobs=bool(children)
    )
    if versions.records:
        versions = with_request_failures(versions, bundle.status.rollout, plan.rollout, view)
        status = updated(status, conditions=with_probe_trials(status.conditions, bundle, view.jobs, children))
    status = updated(
        status,
        uses=addressing.uses,
        images=update.images,
        held=held,
        data=data.replicas,
        delete_at=delete_at,
        versions=versions.records,
    )
    routes = plan_routes(bundle, expected, failover, plan.rollout, view, now)
    if routes.wait is not None:
        status = updated(status, conditions=with_wait(status.conditions, routes.wait, now))
    next_check = earliest(
        (
            plan.next_check,
            routes.next_check,
            failover.next_check,
            versions.next_check,
            now + AWAITED_RECHECK_SECONDS if view.is_awaited else None,
        )
    )
    requeue_after = None if next_check is None else max(next_check - now, 0.0)
    return Decision(
        status,
        finalizers=_with_finalizer(bundle.finalizers),
        children=(*children, *routes.changes),
        texts=texts_of(children, expected),
        events=(*_events(bundle, status, children), *data.events, *failover.events, *versions.events, *routes.events),
        enqueue=(
            *data.enqueue,
            *plan.surplus.enqueue,
            *changed_volumes(bundle, data.replicas),
            *view.handovers.successors,
        ),
        requeue_after=requeue_after,
    )


def _find_stand_ins(
    bundle: Bundle, view: BundleView, expected: Sequence[ExpectedJob], problem: str, now: float
) -> list[Job]:
    """Return the jobs of a removed, active backup that outlast this reconcile because the primary has yet to pass.

    The rollout is planned in advance, so that the switch is in the same commit as their deletion.
    """
    if not has_removed_active_backup(bundle):
        return []
    kept = view.jobs
    if not problem:
        plan = _roll_out(
            bundle, view, expected, FailoverPlan(bundle.status.active), now, broken=lambda _spec: False
        ).plan
        kept = plan.surplus.jobs if plan.rolling else ()
    return [job for job in kept if job.spec.role == "backup" and not job.deleting]


def _hold_jobs(bundle: Bundle, view: BundleView, expected: Sequence[ExpectedJob]) -> _Update:
    """Leave the jobs' specs, the rollout and the surplus jobs as they are."""
    names = frozenset(job.key.wire for job in expected)
    surplus = Surplus(tuple(job for job in view.jobs if job.name not in names and not job.deleting), "that is fixed")
    return _Update(RolloutPlan(bundle.status.rollout, names, surplus=surplus), {}, bundle.status.images)


def _roll_out(
    bundle: Bundle,
    view: BundleView,
    expected: Sequence[ExpectedJob],
    failover: FailoverPlan,
    now: float,
    *,
    broken: Callable[[JobSpec], bool],
) -> _Update:
    jobs = {job.name: job for job in view.jobs}
    documents = {
        job.key.wire: desired_document(bundle, job.document, jobs.get(job.key.wire), broken=broken(job.spec))
        for job in expected
    }
    rewound = rewound_jobs(
        view.change.trail, ((jobs[job.key.wire], job.spec) for job in expected if job.key.wire in jobs)
    )
    images, documents = pin_bundle(bundle, expected, with_rewound_jobs(documents, rewound), jobs | rewound, view.change)
    standby = other_role(failover.role) if failover.is_automatic else "backup"
    plan = _with_cause(bundle, view, plan_rollout(bundle, expected, documents, view, now, standby, broken=broken))
    documents |= {name: added_document(bundle, job, broken=broken(job.spec)) for name, job in plan.added.items()}
    return _Update(plan, documents, images)


def _with_cause(bundle: Bundle, view: BundleView, plan: RolloutPlan) -> RolloutPlan:
    cause = cause_of(bundle, view.change.trail, view.jobs, plan.rollout)
    stalled = plan.failed and describe_halt(
        plan.failed,
        bundle,
        cause,
        has_held_jobs=bool(plan.held or plan.withheld) or any(map(is_held_by_halt, view.jobs)),
        is_condemned=plan.rollout.is_condemned,
        is_guarded=view.change.guarded,
    )
    rollout = plan.rollout if cause is None else updated(plan.rollout, cause=cause)
    return changed(plan, rollout=rollout, stalled=stalled) if cause or stalled else plan


def _status(
    bundle: Bundle,
    view: BundleView,
    expected: Sequence[ExpectedJob],
    broken: bundle_status.Breakage | None,
    plan: RolloutPlan,
    problem: str,
) -> BundleStatus:
    """Build the status. `problem` says why the spec cannot be expanded, or is empty."""
    names = {expected_job.key.wire for expected_job in expected}
    jobs = [job for job in view.jobs if job.name in names]
    created = {job.name for job in jobs}
    missing = [expected_job.spec for expected_job in expected if expected_job.key.wire not in created]
    job_counts = bundle_status.counts(jobs, len(missing))
    ready = bundle_status.ready_condition(bundle, jobs, job_counts, broken, plan, problem)
    ready = with_entries_at_zero(ready, bundle, view.jobs)
    if plan.surplus.jobs:
        ready = updated(ready, message=f"{ready.message}; {plan.surplus.describe()}")
    if plan.withheld:
        withheld = abridged([job_display_name(name) for name in plan.withheld], MAX_NAMED)
        when = "once the rollout is complete" if plan.rolling else "after that"
        ready = updated(ready, message=f"{ready.message}; {withheld} will be added {when}")
    if view.left_behind:
        ready = updated(ready, message=f"{ready.message}; {bundle_status.describe_left_behind(view.left_behind)}")
    if ready.status != "True":
        ready = ready.because_of(_find_cause(bundle, view, jobs, broken, plan, problem))
    candidates: tuple[Condition | None, ...] = (
        ready,
        conditions.complete_condition(ready),
        bundle_status.available_with_surplus(bundle, jobs, missing, plan.surplus),
        bundle_status.resilience_condition(bundle, jobs, view.domains),
        bundle_status.stalled_condition(bundle, jobs, broken, plan, problem),
        route_condition(view.routes),
    )
    return BundleStatus(
        observed_generation=bundle.generation,
        conditions=tuple(filter(None, candidates)),
        state="broken" if broken is not None and broken.is_broken else "live",
        replica_count=bundle.spec.replica_count,
        jobs=job_counts,
        members=member_counts(bundle, jobs),
        rollout=plan.rollout,
        surplus=plan.surplus.names,
        images=bundle.status.images,
        data=bundle.status.data,
        active=bundle.status.active,
        templates={template.name: template.generation for template in view.used_templates},
        broken=broken.status if broken is not None and broken.is_broken else None,
        restarted_at=latest_restart(bundle),
        adjustment=bundle.status.adjustment,
    )


def _find_cause(
    bundle: Bundle,
    view: BundleView,
    jobs: Sequence[Job],
    broken: bundle_status.Breakage | None,
    plan: RolloutPlan,
    problem: str,
) -> Ref | Cause | None:
    if broken is not None:
        return job_ref(broken.status.job, bundle.project)
    if problem:
        missing = (entry.template for entry in bundle.spec.jobs if entry.template not in view.templates)
        name = next(filter(None, missing), None)
        return None if name is None else Cause.of(Ref("template", name, bundle.project), "Missing")
    return find_culprit(jobs, plan.rollout.halt if plan.failed else None)


def _deleting(bundle: Bundle, view: BundleView) -> Decision:
    """Delete every job; each stops its instance first. The bundle is removed once no jobs remain."""
    remaining = len(view.jobs)
    message = deletion.progress(f"{counted(remaining, 'job')} left to stop" if remaining else "")
    message += bundle_status.deletion_hint(view.jobs)
    status = BundleStatus(
        observed_generation=bundle.generation,
        conditions=(condition("Ready", False, "Deleting", message).because_of(find_culprit(view.jobs, None)),),
        state="deleting",
        replica_count=bundle.spec.replica_count,
        jobs=JobCounts(total=remaining, scheduled=sum(job.spec.is_cron for job in view.jobs)),
        images=bundle.status.images,  # an undo may cancel the deletion
        versions=bundle.status.versions,
        data=bundle.status.data,
        active=bundle.status.active,
        restarted_at=latest_restart(bundle),
    )
    owned: tuple[Job | Route, ...] = (*view.jobs, *view.routes)
    children = tuple(Delete(child.ref) for child in owned if not child.deleting)
    if remaining or children:
        return Decision(status, children=children)
    finalizers = tuple(name for name in bundle.finalizers if name != JOBS_FINALIZER)
    events = (Event("BundleDeleted", "bundle deleted"),) if JOBS_FINALIZER in bundle.finalizers else ()
    return Decision(status, finalizers=finalizers, events=events)


def _with_finalizer(finalizers: tuple[str, ...]) -> tuple[str, ...] | None:
    return None if JOBS_FINALIZER in finalizers else (*finalizers, JOBS_FINALIZER)


def _events(bundle: Bundle, status: BundleStatus, children: tuple[Apply | Delete, ...]) -> tuple[Event, ...]:
    events = []
    if bundle.status.observed_generation != bundle.generation:
        written = f", {counted(len(children), 'job')} written" if children else ""
        events.append(Event("BundleUpdated", f"generation {bundle.generation}{written}"))
    if status.broken is not None and bundle.status.broken != status.broken:
        events.append(Event("BundleBroken", f"{status.broken.job}: {status.broken.reason}", "Warning"))
    before, after = (conditions.find(s.conditions, "ResilienceDegraded") for s in (bundle.status, status))
    reported = None if before is None or before.status != "True" else before.message
    if after is not None and after.status == "True" and after.message != reported:
        events.append(Event("ResilienceDegraded", after.message, "Warning"))
    return (*events, *rollout_events(bundle.status.rollout, status.rollout))
