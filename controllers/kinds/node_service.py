"""Reconciles a node service: creates its job on every selected node, and rolls out changes a few nodes at a time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from rmctl.controllers.fleet.job_summary import summarized, summary_changed
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.rollout_origin import observe_change
from rmctl.controllers.messages import fix_and_restart
from rmctl.controllers.runtime.decision import Apply, Decision, Delete, Facts
from rmctl.controllers.runtime.watches import Hooks, Owns, Watches, referring
from rmctl.controllers.scheduling.placement_requests import request_for
from rmctl.controllers.workloads.disruption.policy import is_held_by_halt, is_serving
from rmctl.controllers.workloads.expansion.bundle_jobs import (
    INSTANCE_FINALIZER,
    JOB_LABEL,
    JOBS_FINALIZER,
    ExpectedJob,
    KeptJob,
)
from rmctl.controllers.workloads.expansion.service_jobs import (
    document_on,
    expand_service,
    is_present,
    selects,
    template_name,
)
from rmctl.controllers.workloads.job_troubles import (
    Trouble,
    find_culprit,
    find_stall,
    is_held_by_protection,
    list_troubles,
)
from rmctl.controllers.workloads.rollout.batches import RolloutMember, Version, next_batch
from rmctl.controllers.workloads.rollout.cause import cause_of
from rmctl.controllers.workloads.rollout.changed_probes import with_probe_trials
from rmctl.controllers.workloads.rollout.fallback import (
    Fallback,
    HaltedRollout,
    describe_fallback,
    is_fallback_enabled,
    plan_fallback,
    with_fallback,
)
from rmctl.controllers.workloads.rollout.image_pins import pin_service, with_digest
from rmctl.controllers.workloads.rollout.inputs import (
    RolloutOrigin,
    describe_halt,
    describe_wait,
    latest_restart,
    member_of,
    policy_of,
    rollout_events,
    with_pending_change,
)
from rmctl.controllers.workloads.rollout.last_good import (
    GoodVersion,
    as_fallback,
    expand_good_service,
    find_good_version,
    good_generation,
    held_at,
    is_startable,
    may_halt,
)
from rmctl.controllers.workloads.rollout.template_progress import templates_to_enqueue
from rmctl.controllers.workloads.rollout.undone_restart import rewound_jobs, with_restart_time
from rmctl.controllers.workloads.rollout.version_records import track_versions
from rmctl.placement import FleetView
from rmctl.resources import conditions, deletion
from rmctl.resources.canonical_json import Document, fingerprint, without
from rmctl.resources.conditions import Cause, Condition, condition
from rmctl.resources.instants import earliest, latest
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import (
    PROJECT,
    Needs,
    NodeService,
    NodeServiceStatus,
    ServiceRollout,
    WaitingNode,
    job_name_on,
)
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.rollout import AwaitedJob, Halt, RolloutProgress
from rmctl.resources.kinds.template import Template, TemplateSpec
from rmctl.resources.labels import BUNDLE_LABEL
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.reasons import PROTECTED, ReadyReason
from rmctl.resources.records.clock_jump import ClockJump
from rmctl.resources.records.event import Event
from rmctl.resources.records.image_pin import ImagePin
from rmctl.resources.records.messages import abridged, counted, join_clauses
from rmctl.resources.validation import Invalid
from rmctl.store.specs.generations import record_images

VERSION_LABEL = "rmctl/version"
"""The job label that records which version of its service the job has."""
MAX_LISTED = 20
MAX_NAMED_NODES = 3


@dataclass(frozen=True)
class NodeServiceView:
    """`nodes` are the selected nodes whose agents have connected. `jobs` are the service's jobs, keyed by name."""

    nodes: Sequence[Node] = ()
    jobs: Mapping[str, Job] = field(default_factory=dict)
    templates: Mapping[str, TemplateSpec] = field(default_factory=dict)
    used_templates: Sequence[Template] = ()
    """The resources that `templates` was read from."""
    change: RolloutOrigin = field(default_factory=RolloutOrigin)
    good_version: GoodVersion | None = None
    """Read only if a job has to be created during a rollout, or may have to fall back."""
    clock_jump: ClockJump | None = None
    can_fall_back: bool = False


class NodeServiceController:
    kind = "node-service"
    watches = (
        Owns(Job, when=summary_changed, debounce_seconds=lambda service: 0.2 + service.status.desired / 1000),
        Watches(Node, on=("removal",), why_unfiltered="any service may have a job on the node"),
        Watches(Pool, on=("spec",), why_unfiltered="only an operator changes a pool, which any service may select"),
        Watches(Template, referring("node-service"), on=("spec", "removal")),
    )
    hooks = Hooks(status=record_images)

    def observe(self, resource: NodeService, reader: FleetReader) -> NodeServiceView:
        candidates = reader.nodes(resource.spec.pool)
        pools = {name: reader.by_name(Pool, name) for name in {node.spec.pool for node in candidates}}
        nodes = [
            node
            for node in candidates
            if not node.deleting and is_present(node.status) and selects(resource.spec, node, pools[node.spec.pool])
        ]
        name = template_name(resource.name, resource.spec)
        template = reader.by_name(Template, name, PROJECT)
        used = [template] if template is not None and not (template.deleting or resource.spec.proxy) else []
        jobs = {job.name: summarized(job) for job in reader.owned(Job, resource.uid)}
        lacks_jobs = any(job_name_on(resource.name, node.name) not in jobs for node in nodes)
        may_fall_back = is_fallback_enabled(resource) and not resource.spec.proxy and may_halt(resource, jobs.values())
        good = find_good_version(resource, reader) if lacks_jobs or may_fall_back else None
        return NodeServiceView(
            nodes,
            jobs,
            {template.name: template.spec for template in used},
            used,
            observe_change(resource, used, reader),
            good,
            reader.clock_jump,
            may_fall_back and good is not None and is_startable(good, PROJECT, reader),
        )

    def decide(self, resource: NodeService, view: NodeServiceView, facts: Facts) -> Decision:
        decision = _deleting(resource, view) if resource.deleting else _reconcile(resource, view, facts.now)
        assert isinstance(decision.status, NodeServiceStatus)
        return replace(decision, enqueue=templates_to_enqueue(resource, decision.status, view.used_templates))


def _reconcile(service: NodeService, view: NodeServiceView, now: float) -> Decision:
    finalizers = None if JOBS_FINALIZER in service.finalizers else (*service.finalizers, JOBS_FINALIZER)
    try:
        expected = expand_service(service.name, service.spec, view.templates)
    except Invalid as invalid:
        return replace(_hold_jobs(service, view, str(invalid)), finalizers=finalizers)
    return replace(_roll_out(service, view, expected, now), finalizers=finalizers)


def planned_documents(service: NodeService, view: NodeServiceView, now: float) -> dict[str, Document]:
    """Return the spec that each node's job ends up with unless an operator steps in, by job name."""
    decision, nodes = _reconcile(service, view, now), _nodes_by_job(service, view)
    assert isinstance(decision.status, NodeServiceStatus)
    if conditions.find(decision.status.conditions, "Stalled") is not None or decision.status.rollout.is_paused:
        current = {name: job.document for name, job in view.jobs.items() if name in nodes}
        return current | {child.ref.name: child.spec for child in decision.children if isinstance(child, Apply)}
    expected = expand_service(service.name, service.spec, view.templates)
    return {name: document_on(expected, node.name, node.spec.pool, service.generation) for name, node in nodes.items()}


def _nodes_by_job(service: NodeService, view: NodeServiceView) -> dict[str, Node]:
    return {job_name_on(service.name, node.name): node for node in view.nodes}


def _hold_jobs(service: NodeService, view: NodeServiceView, problem: str) -> Decision:
    """While the spec cannot be expanded, the jobs keep their specs, but still follow the nodes that join and leave."""
    nodes, added = _nodes_by_job(service, view), []
    if (proven := _find_proven_job(view, service.status.rollout)) is not None:
        added = [_copy_to(service, node, KeptJob.of(proven)) for name, node in nodes.items() if name not in view.jobs]
    status = _with_conditions(service, service.status, view, problem)
    return Decision(status, children=(*added, *_leaving(view, nodes)))


def _find_proven_job(view: NodeServiceView, rollout: RolloutProgress) -> Job | None:
    """Return a job to copy to a new node: if possible, one that an unfinished rollout has not reached, and is ready."""

    def doubts(job: Job) -> tuple[bool, bool, str]:
        return rollout.is_active and job.labels.get(VERSION_LABEL) == rollout.target, not is_serving(job), job.name

    return min(view.jobs.values(), key=doubts, default=None)


def _find_good_job(service: NodeService, view: NodeServiceView, rollout: RolloutProgress) -> ExpectedJob | None:
    """Return the last good version. If the history lacks it, a job that the rollout has not reached may have it."""
    if (job := _expand_good_job(service, view)) is not None:
        return job
    proven = _find_proven_job(view, rollout)
    return None if proven is None else KeptJob.of(proven)


def _expand_good_job(service: NodeService, view: NodeServiceView) -> ExpectedJob | None:
    if view.good_version is None or (job := expand_good_service(service, view.good_version)) is None:
        return None
    labels = {**job.labels, BUNDLE_LABEL: service.name, VERSION_LABEL: version_of(job)}
    return replace(job, document=with_digest(job.document, view.good_version.images), labels=labels)


def _copy_to(service: NodeService, node: Node, job: ExpectedJob) -> Apply:
    document = document_on(job, node.name, node.spec.pool, service.generation)
    return Apply(
        Ref("job", job_name_on(service.name, node.name), PROJECT),
        held_at(without(document, "active"), good_generation(service, job), service.generation),
        labels={**job.labels, JOB_LABEL: node.name},
        finalizers=(INSTANCE_FINALIZER,),
    )


def _leaving(view: NodeServiceView, nodes: Mapping[str, Node]) -> list[Delete]:
    return [Delete(job.ref) for name, job in view.jobs.items() if name not in nodes and not job.deleting]


def _deleting(service: NodeService, view: NodeServiceView) -> Decision:
    """Delete every job; each stops its instance first. The service is removed once no jobs remain."""
    remaining = len(view.jobs)
    message = deletion.progress(f"{counted(remaining, 'job')} left to stop" if remaining else "")
    ready = condition("Ready", False, "Deleting", message).because_of(find_culprit(view.jobs.values(), None))
    status = updated(service.status, conditions=(ready,))
    if remaining:
        return Decision(status, children=tuple(Delete(job.ref) for job in view.jobs.values() if not job.deleting))
    return Decision(status, finalizers=tuple(name for name in service.finalizers if name != JOBS_FINALIZER))


def _roll_out(service: NodeService, view: NodeServiceView, expected: ExpectedJob, now: float) -> Decision:
    """Create, update and delete jobs for the next batch. Each job's version is read from its label.

    While the rollout is halted or paused, a new node gets the last good version.
    """
    version = version_of(expected)
    nodes = _nodes_by_job(service, view)
    rewound = rewound_jobs(view.change.trail, ((job, expected.spec) for job in view.jobs.values()))
    jobs = {**view.jobs, **rewound}
    members = [
        _member(service, name, node, view.jobs.get(name), version, is_rewound=name in rewound)
        for name, node in nodes.items()
    ]
    for index, member in enumerate(members):
        if (job := view.jobs.get(member.name)) and (member.state == "outdated" or job.status.deferred is not None):
            desired = updated(expected.spec, node=job.spec.node)
            members[index] = with_pending_change(member, job, desired, service, now, view.clock_jump)
    outdated = (view.jobs[member.name].spec for member in members if member.state == "outdated")
    policy = policy_of(service, view.change, ((spec, updated(expected.spec, node=spec.node)) for spec in outdated))
    versions_by_group, before = Version(version, {service.name: version}), _progress(service)
    batch = next_batch(members, versions_by_group, policy, before, now)
    fallback, earlier = _fall_back(service, view, members, batch.progress, now)
    if earlier:
        members = [replace(member, state="outdated") if member.name in earlier else member for member in members]
        batch = next_batch(members, versions_by_group, policy, with_fallback(before, fallback), now)
    images = pin_service(service, expected.spec, jobs.values(), view.change)
    cause = cause_of(service, view.change.trail, view.jobs.values(), batch.progress)
    progress = updated(batch.progress, cause=cause)
    halt, awaited = batch.progress.halt, tuple(job.name for job in batch.progress.awaited)
    remarks = [describe_fallback(service, progress, members, view.jobs), fallback.remark]
    failed = "" if halt is None else join_clauses(halt.message, *remarks)
    status = updated(
        service.status,
        rollout=ServiceRollout.of(progress, updating=awaited, failed=failed),
        updated=sum(member.state == "ready" for member in members),
        images=images,
        needs=_needs(service, expected),
    )
    status = _with_conditions(service, status, view, held=len(batch.held), wait=describe_wait(batch, policy, service))
    missing = [name for name in nodes if name not in view.jobs]
    is_unproven = progress.is_in_doubt or bool(policy.canary and batch.held and not progress.promoted)
    good = _find_good_job(service, view, progress) if missing and cause is not None and is_unproven else None
    copies, texts = [], expected.texts
    if good is not None and good.labels.get(VERSION_LABEL) != version:
        copies, missing = [_copy_to(service, nodes[name], good) for name in missing], []
        texts = {**good.texts, **texts}
    for name, job_spec in earlier.items():
        copies.append(_copy_to(service, nodes[name], job_spec))
        texts = {**job_spec.texts, **texts}
    written = (*missing, *batch.release)
    current = (view.jobs[member.name] for member in members if member.state not in ("missing", "outdated"))
    for pin in images:
        wanted = pin.digest, pin.exact
        written += tuple(job.name for job in current if (job.spec.image_digest, job.spec.exact_image) != wanted)
    applied = (_job_on(service, nodes[name], jobs.get(name), expected, version, images) for name in written)
    children: tuple[Apply | Delete, ...] = (*applied, *copies, *_leaving(view, nodes))
    owned = view.jobs.values()
    versions = track_versions(
        service, [expected], owned, status.templates, now, origin=view.change, writes_jobs=bool(children)
    )
    status = updated(
        status, versions=versions.records, conditions=with_probe_trials(status.conditions, service, owned, children)
    )
    next_check = earliest((batch.next_check, versions.next_check))
    return Decision(
        status,
        children=children,
        texts=texts if children else {},
        events=(*_events(service, status, view), *versions.events),
        requeue_after=None if next_check is None else max(next_check - now, 0.0),
    )


def _fall_back(
    service: NodeService, view: NodeServiceView, members: Sequence[RolloutMember], progress: RolloutProgress, now: float
) -> tuple[Fallback, dict[str, ExpectedJob]]:
    """Also return what each job that falls back receives."""
    if progress.halt is None or not view.can_fall_back or progress.target != service.status.rollout.target:
        return Fallback(), {}
    if (good := _expand_good_job(service, view)) is None:
        return Fallback(), {}
    template = JobSpec.model_validate(good.document)
    specs = {name: updated(template, node=job.spec.node) for name, job in view.jobs.items()}
    fallback = plan_fallback(HaltedRollout(service, progress, members, view.jobs, specs, now))
    earlier = {}
    for name, spec in fallback.specs.items():
        job = as_fallback(good, view.jobs[name], spec)
        earlier[name] = replace(job, document=with_restart_time(job.document, spec.restarted_at))
    return fallback, earlier


def _member(
    service: NodeService, name: str, node: Node, job: Job | None, version: str, *, is_rewound: bool
) -> RolloutMember:
    if job is None or job.deleting:
        member = RolloutMember(name, node.name, service.name, "missing")
    else:
        outdated = is_rewound or job.labels.get(VERSION_LABEL) != version
        member = member_of(job, node.name, service.name, node, service.status.rollout, outdated=outdated)
    return replace(member, exempt=True) if node.status.phase == "lost" else member


def _progress(service: NodeService) -> RolloutProgress:
    """Return the rollout's progress, converting from version 0.1.0, which stored only `updating` and `failed`."""
    stored = service.status.rollout
    if stored.is_active or not (stored.updating or stored.failed):
        return stored
    halt = Halt(reason="Failed", job=next(iter(stored.updating), ""), message=stored.failed) if stored.failed else None
    awaited = tuple(AwaitedJob(name=name) for name in stored.updating)
    return RolloutProgress(target=stored.target, awaited=awaited, halt=halt)


def _job_on(
    service: NodeService, node: Node, job: Job | None, expected: ExpectedJob, version: str, images: Sequence[ImagePin]
) -> Apply:
    """Build a node's job. As in a bundle, the later of the service's and the job's own restart wins."""
    restarted_at = latest((service.spec.restarted_at, None if job is None else job.spec.restarted_at))
    document = with_restart_time(document_on(expected, node.name, node.spec.pool, service.generation), restarted_at)
    return Apply(
        Ref("job", job_name_on(service.name, node.name), PROJECT),
        with_digest(document, images),
        labels={**expected.labels, BUNDLE_LABEL: service.name, JOB_LABEL: node.name, VERSION_LABEL: version},
        finalizers=(INSTANCE_FINALIZER,),
    )


def _needs(service: NodeService, expected: ExpectedJob) -> Needs:
    request = request_for(service.ref, expected.spec, (), FleetView())
    return Needs(
        capacity_milli=request.amounts.capacity_milli,
        cores=request.amounts.cores,
        memory_mib=request.amounts.memory_mib,
        resources=dict(request.amounts.counted) or None,
        ports=request.ports,
        labels=tuple(request.labels),
    )


def version_of(expected: ExpectedJob) -> str:
    """Return a hash that is equal for services that produce the same job."""
    return fingerprint(expected.document)[:16]


def _problem(job: Job | None) -> str:
    """Explain why a node's job is not running, without naming the node."""
    ready = None if job is None else conditions.find(job.status.conditions, "Ready")
    if job is None or ready is None:
        return "is starting"
    about_node = job.blocker_for(ready.reason) if ready.reason in ("NoFit", "NodeSilent") else ""
    unschedulable = conditions.find(job.status.conditions, "Unschedulable")
    cause = unschedulable if ready.reason == "NoFit" and unschedulable and unschedulable.status == "True" else ready
    return (about_node or cause.message).rstrip(".")


def _with_conditions(
    service: NodeService,
    status: NodeServiceStatus,
    view: NodeServiceView,
    problem: str = "",
    *,
    held: int = 0,
    wait: str = "",
) -> NodeServiceStatus:
    """Set the counts and conditions, ignoring lost nodes, unless all are, and those where the job was stopped.

    `held` is the number of jobs still on an older version, and `wait` describes what the rollout is waiting for.
    """
    live_nodes = [node for node in view.nodes if node.status.phase != "lost"]
    jobs = {node.name: view.jobs.get(job_name_on(service.name, node.name)) for node in live_nodes}
    nodes = {name: job for name, job in jobs.items() if job is None or job.status.phase != "dormant"}
    down = [(name, job) for name, job in nodes.items() if job is None or job.deleting or not is_serving(job)]
    status = updated(
        status,
        observed_generation=service.generation,
        templates={template.name: template.generation for template in view.used_templates},
        restarted_at=latest_restart(service),
        desired=len(nodes),
        running=len(nodes) - len(down),
        waiting=tuple(WaitingNode(node=name, reason=_problem(job)) for name, job in down[:MAX_LISTED]),
    )
    stalled = _stalled(service, status, problem, held + sum(map(is_held_by_halt, view.jobs.values())))
    looping = _crash_looping(list(nodes.items()), len(nodes))
    stopped = len(jobs) - len(nodes)
    worst = _find_worst(service, [job for _, job in down if job is not None])
    reason: ReadyReason | None = "CrashLooping" if looping is not None else worst and worst.reason
    ready = _ready(service, status, stalled, reason, stopped=stopped, held=held, wait=wait)
    if stalled is None and worst is not None and not status.rollout.is_active and (stall := find_stall(worst.job)):
        stalled = updated(stall, message=f"{worst.job.spec.job_name}: {stall.message}")
    if ready.reason == "RollingOut" and is_held_by_protection(filter(None, nodes.values())):
        ready = condition("Ready", False, PROTECTED, ready.message)
    if problem and (template := service.spec.job.template) is not None and template not in view.templates:
        ready = ready.because_of(Cause.of(Ref("template", template, PROJECT), "Missing"))
    elif view.nodes and not live_nodes and ready.status == "True":
        lost = abridged([node.name for node in view.nodes], MAX_NAMED_NODES)
        ready = condition("Ready", False, "JobNotReady", f"is not running, because its nodes are lost: {lost}")
        ready = ready.because_of(view.nodes[0].ref)
    elif not problem:
        ready = ready.because_of(find_culprit(filter(None, nodes.values()), status.rollout.halt))
    return updated(
        status, conditions=tuple(candidate for candidate in (ready, stalled, looping) if candidate is not None)
    )


def _find_worst(service: NodeService, down: Sequence[Job]) -> Trouble | None:
    """Return the most severe problem of these jobs. A job that has yet to see the service's spec will be retried."""
    current = (job for job in down if job.status.history_generation >= service.generation and not job.deleting)
    return next((trouble for trouble in list_troubles(current) if trouble.is_problem), None)


def _crash_looping(jobs: Sequence[tuple[str, Job | None]], desired: int) -> Condition | None:
    for_nodes = ((name, conditions.find(job.status.conditions, "CrashLooping")) for name, job in jobs if job)
    looping = [name for name, crash_loop in for_nodes if crash_loop is not None and crash_loop.status == "True"]
    if not looping:
        return None
    return condition(
        "CrashLooping", True, "RepeatedExit", f"is crashing on {len(looping)} of {counted(desired, 'node')}"
    )


def _stalled(service: NodeService, status: NodeServiceStatus, problem: str, held: int) -> Condition | None:
    if problem:
        return condition("Stalled", True, "InvalidSpec", fix_and_restart(problem, service.ref))
    if status.rollout.failed:
        message = describe_halt(status.rollout.failed, service, status.rollout.cause, has_held_jobs=held > 0)
        return condition("Stalled", True, "RolloutFailed", message)
    return None


def _ready(
    service: NodeService,
    status: NodeServiceStatus,
    stalled: Condition | None,
    trouble: ReadyReason | None,
    *,
    stopped: int,
    held: int,
    wait: str,
) -> Condition:
    desired, running = status.desired, status.running
    if stalled is not None and stalled.reason == "InvalidSpec":
        return condition("Ready", False, "InvalidSpec", stalled.message)
    first = "".join(f"; {waiting.node}: {waiting.reason}" for waiting in status.waiting[:1])
    others = desired - running - 1
    more = f"; {counted(others, 'more node')} waiting" if others > 0 else ""
    if stalled is not None:
        not_updated = f"; {counted(held, 'node')} not updated" if held else ""
        return condition("Ready", False, "RolloutFailed", f"failed on {status.rollout.failed}{not_updated}")
    if running < desired or trouble:
        message = f"is running on {running} of {counted(desired, 'node')}{first}{more}"
        return condition("Ready", False, trouble or "Starting", message)
    if status.updated < desired or status.rollout.is_active:
        progress = f"{status.updated} of {counted(desired, 'node')} updated"
        return condition("Ready", False, "RollingOut", f"{progress}; {wait}" if wait else progress)
    if stopped:
        return condition(
            "Ready", True, "AllRunning", f"is running on {counted(desired, 'node')} and stopped on {stopped}"
        )
    if not desired:
        return condition("Ready", True, "AllRunning", f"no nodes match {_selection(service)}")
    return condition("Ready", True, "AllRunning", f"is running on {counted(desired, 'node')}")


def _selection(service: NodeService) -> str:
    spec = service.spec
    parts = [f"pool {spec.pool}" if spec.pool else "any pool"]
    parts += [f"tiers {', '.join(spec.tiers)}"] if spec.tiers else []
    parts += [f'nodes "{spec.nodes}"'] if spec.nodes else []
    return ", ".join(parts)


def _events(service: NodeService, status: NodeServiceStatus, view: NodeServiceView) -> tuple[Event, ...]:
    before, after = service.status.rollout, status.rollout
    if before.target not in ("", after.target) and view.jobs:
        pace = f"{service.spec.update.max_unavailable} at a time"
        return (Event("RolloutStarted", f"rolling out a new version to {counted(status.desired, 'node')}, {pace}"),)
    return rollout_events(before, after)
