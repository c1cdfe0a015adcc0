"""Node service: creates its job on every node that it selects, and lets a change reach a few nodes at a time."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar

from rmctl.controllers.expansion import BUNDLE_LABEL, INSTANCE_FINALIZER, JOB_LABEL, Expected, run_fingerprint
from rmctl.controllers.messages import counted, fix_and_restart
from rmctl.controllers.placement_requests import request_for
from rmctl.controllers.runtime.controller import Reader
from rmctl.controllers.runtime.decision import Apply, Decision, Delete, Facts
from rmctl.controllers.service_jobs import document_on, expand_service, template_name
from rmctl.controllers.service_nodes import is_there, selects
from rmctl.placement import FleetView
from rmctl.resources import conditions
from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.job import Job, LastExit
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
from rmctl.resources.kinds.template import Template, TemplateSpec
from rmctl.resources.names import Ref
from rmctl.resources.records.event import Event
from rmctl.resources.records.exits import signal_name
from rmctl.resources.validation import Invalid

JOBS_FINALIZER = "rmctl/jobs"
"""Stays on a node service until all of its jobs are deleted."""
VERSION_LABEL = "rmctl/version"
"""The label of a job with the version of its service that it has."""
MOST_LISTED = 20
WAITS = "waits for a place: "


@dataclass(frozen=True)
class ServiceView:
    """`nodes` are those that it selects and whose agents have connected. `jobs` are its own, by name."""

    nodes: Sequence[Node] = ()
    jobs: Mapping[str, Job] = field(default_factory=dict)
    templates: Mapping[str, TemplateSpec] = field(default_factory=dict)


class NodeServiceController:
    kind: ClassVar[str] = "node-service"
    places: ClassVar[bool] = False

    def observe(self, resource: NodeService, reader: Reader) -> ServiceView:
        pools: dict[str, Pool | None] = {}
        nodes = []
        for node in reader.nodes(resource.spec.pool):
            if not isinstance(node, Node):
                continue
            if node.spec.pool not in pools:
                pool = reader.find(Ref("pool", node.spec.pool))
                pools[node.spec.pool] = pool if isinstance(pool, Pool) else None
            if not node.deleting and is_there(node.status) and selects(resource.spec, node, pools[node.spec.pool]):
                nodes.append(node)
        name = template_name(resource.name, resource.spec)
        template = reader.find(Ref("template", name, PROJECT))
        return ServiceView(
            nodes,
            {job.name: job for job in reader.owned(resource.uid, "job") if isinstance(job, Job)},
            {name: template.spec} if isinstance(template, Template) and not template.deleting else {},
        )

    def decide(self, resource: NodeService, view: ServiceView, facts: Facts) -> Decision:  # noqa: ARG002  the time does not matter
        if resource.deleting:
            return _deleting(resource, view)
        finalizers = None if JOBS_FINALIZER in resource.finalizers else (*resource.finalizers, JOBS_FINALIZER)
        try:
            made = expand_service(resource.name, resource.spec, view.templates)
        except Invalid as invalid:
            return Decision(_with_conditions(resource, resource.status, view, str(invalid)), finalizers=finalizers)
        plan = _Plan(resource, view, made)
        status = _with_conditions(resource, plan.status(), view)
        return Decision(
            status,
            finalizers=finalizers,
            children=plan.children,
            texts=made.texts if plan.children else {},
            events=_events(resource, status, view),
        )


def _deleting(service: NodeService, view: ServiceView) -> Decision:
    """Delete every job; each stops its instance first. The service goes once no job is left."""
    left = len(view.jobs)
    message = f"is being deleted: {counted(left, 'job')} left to stop" if left else "is being deleted"
    status = service.status.model_copy(update={"conditions": (condition("Ready", False, "Deleting", message),)})
    if left:
        return Decision(status, children=tuple(Delete(job.ref) for job in view.jobs.values() if not job.deleting))
    return Decision(status, finalizers=tuple(name for name in service.finalizers if name != JOBS_FINALIZER))


class _Plan:
    """What one pass does with the jobs. A job has the version that its label names.

    Jobs that are down get a new version at once. Nobody waits for them: a broken node must not keep it from the others.
    """

    def __init__(self, service: NodeService, view: ServiceView, made: Expected) -> None:
        self.service, self.view, self.made = service, view, made
        self.version = version_of(made)
        self.nodes = {job_name_on(service.name, node.name): node for node in view.nodes}
        present = {name: job for name, job in view.jobs.items() if name in self.nodes and not job.deleting}
        new = [name for name in self.nodes if name not in view.jobs]
        old = [name for name, job in present.items() if job.labels.get(VERSION_LABEL) != self.version]
        last = service.status.rollout
        begins = last.target != self.version
        updating = [] if begins else self._still_updating(last.updating, present)
        failed = "" if begins else last.failed or _first_failure(present[name] for name in updating)
        down = [] if failed else [name for name in old if not _serves(present[name])]
        free = 0 if failed else max(service.spec.update.max_unavailable - len(updating), 0)
        serving = [name for name in old if _serves(present[name])][:free]
        if begins and not any(map(_serves, present.values())):  # nothing to lose, but it may fail everywhere
            updating = [*new, *down]
        if not old and not updating:
            failed = ""
        self.rollout = ServiceRollout(target=self.version, updating=(*updating, *serving), failed=failed)
        self.arrived = sum(_has_arrived(job) for name, job in present.items() if name not in old)
        leaving = [Delete(job.ref) for name, job in view.jobs.items() if name not in self.nodes and not job.deleting]
        self.children: tuple[Apply | Delete, ...] = (*map(self._job, (*new, *down, *serving)), *leaving)

    def _still_updating(self, names: Iterable[str], present: Mapping[str, Job]) -> list[str]:
        """Without the jobs that are ready, and those whose nodes are lost or gone."""
        known = (name for name in names if name in present and self.nodes[name].status.phase != "lost")
        return [name for name in known if not _has_arrived(present[name])]

    def _job(self, name: str) -> Apply:
        node = self.nodes[name]
        document = document_on(self.made, node.name, node.spec.pool, self.service.generation)
        labels = {**self.made.labels, BUNDLE_LABEL: self.service.name, JOB_LABEL: node.name}
        return Apply(
            Ref("job", name, PROJECT),
            document,
            labels={**labels, VERSION_LABEL: self.version},
            finalizers=(INSTANCE_FINALIZER,),
        )

    def status(self) -> NodeServiceStatus:
        request = request_for(self.service.ref, self.made.spec, (), FleetView())
        needs = Needs(
            capacity_milli=request.amounts.capacity_milli,
            cores=request.amounts.cores,
            memory_mib=request.amounts.memory_mib,
            ports=request.ports,
            labels=tuple(request.labels),
        )
        return self.service.status.model_copy(update={"rollout": self.rollout, "updated": self.arrived, "needs": needs})


def version_of(made: Expected) -> str:
    """Equal for two services whose nodes get the same job."""
    return fingerprint(made.document)[:16]


def _serves(job: Job) -> bool:
    """Whether its instance is ready, whichever version it has."""
    ready = conditions.find(job.status.conditions, "Ready")
    return job.status.kept or (ready is not None and ready.status == "True")


def _has_arrived(job: Job) -> bool:
    """Whether the job is ready as its present spec has it."""
    current = job.status.observed_generation == job.generation
    return current and _serves(job) and job.status.run_fingerprint in ("", run_fingerprint(job.spec))


def _first_failure(jobs: Iterable[Job]) -> str:
    """How the first of these jobs has failed since it has its version; empty if none has."""
    for job in jobs:
        stalled = conditions.find(job.status.conditions, "Stalled")
        if job.status.observed_generation != job.generation:
            continue
        if stalled is not None and stalled.status == "True":
            return f"{job.spec.node}: {stalled.message.partition('. ')[0]}"
        if job.status.consecutive_failures:
            return f"{job.spec.node}: {_exit(job.status.last_exit)}"
    return ""


def _exit(last: LastExit | None) -> str:
    """`exit 3 after 25ms`"""
    if last is None or (last.code is None and last.signal is None):
        return "has failed" if last is None or not last.reason else last.reason
    code = signal_name(last.signal) if last.signal is not None else f"exit {last.code}"
    return f"{code} after {format_duration(last.ran_seconds)}"


def _problem(job: Job | None) -> str:
    """Why the job of a node does not run, without the name of the node."""
    ready = None if job is None else conditions.find(job.status.conditions, "Ready")
    if job is None or ready is None:
        return "starts"
    words = ready.message.removeprefix(WAITS).rstrip(".")
    for start in (f"is bound to {job.spec.node}, which ", f"runs on {job.spec.node}, which "):
        words = words.removeprefix(start)
    return words


def _with_conditions(
    service: NodeService, status: NodeServiceStatus, view: ServiceView, problem: str = ""
) -> NodeServiceStatus:
    """Count the nodes, without those that are lost and those where somebody has stopped the job."""
    there = [node for node in view.nodes if node.status.phase != "lost"]
    jobs = {node.name: view.jobs.get(job_name_on(service.name, node.name)) for node in there}
    nodes = {name: job for name, job in jobs.items() if job is None or job.status.phase != "dormant"}
    down = [(name, job) for name, job in nodes.items() if job is None or job.deleting or not _serves(job)]
    status = status.model_copy(
        update={
            "observed_generation": service.generation,
            "desired": len(nodes),
            "running": len(nodes) - len(down),
            "waiting": tuple(WaitingNode(node=name, reason=_problem(job)) for name, job in down[:MOST_LISTED]),
        }
    )
    stalled = _stalled(service, status, problem)
    looping = _crash_looping(down, len(nodes))
    ready = _ready(service, status, stalled, stopped=len(jobs) - len(nodes), looping=looping is not None)
    return status.model_copy(update={"conditions": tuple(one for one in (ready, stalled, looping) if one is not None)})


def _crash_looping(down: Sequence[tuple[str, Job | None]], desired: int) -> Condition | None:
    for_nodes = ((name, conditions.find(job.status.conditions, "CrashLooping")) for name, job in down if job)
    looping = [name for name, found in for_nodes if found is not None and found.status == "True"]
    if not looping:
        return None
    return condition(
        "CrashLooping", True, "RepeatedExit", f"is crashing on {len(looping)} of {counted(desired, 'node')}"
    )


def _stalled(service: NodeService, status: NodeServiceStatus, problem: str) -> Condition | None:
    if problem:
        return condition("Stalled", True, "InvalidSpec", fix_and_restart(problem, str(service.ref)))
    if status.rollout.failed:
        return condition("Stalled", True, "RolloutFailed", fix_and_restart(status.rollout.failed, str(service.ref)))
    return None


def _ready(
    service: NodeService, status: NodeServiceStatus, stalled: Condition | None, *, stopped: int, looping: bool
) -> Condition:
    desired, running = status.desired, status.running
    if stalled is not None and stalled.reason == "InvalidSpec":
        return condition("Ready", False, "InvalidSpec", stalled.message)
    first = "".join(f"; {one.node}: {one.reason}" for one in status.waiting[:1])
    others = desired - running - 1
    more = f"; {counted(others, 'more node')} wait{'s' * (others == 1)}" if others > 0 else ""
    if stalled is not None:
        kept = desired - status.updated - len(status.rollout.updating)
        left = f"; {counted(kept, 'node')} left as before" if kept > 0 else ""
        return condition("Ready", False, "RolloutFailed", f"failed on {status.rollout.failed}{left}")
    if running < desired:
        reason = "CrashLooping" if looping else "Starting"
        return condition("Ready", False, reason, f"{running} of {counted(desired, 'node')}{first}{more}")
    if status.updated < desired:
        return condition("Ready", False, "RollingOut", f"{status.updated} of {counted(desired, 'node')} updated")
    if stopped:
        return condition(
            "Ready", True, "AllRunning", f"runs on {counted(desired, 'node')}, and is stopped on {stopped}"
        )
    if not desired:
        return condition("Ready", True, "AllRunning", f"no node is selected by {_selection(service)}")
    return condition("Ready", True, "AllRunning", f"runs on {counted(desired, 'node')}")


def _selection(service: NodeService) -> str:
    spec = service.spec
    parts = [f"pool {spec.pool}" if spec.pool else "any pool"]
    parts += [f"tiers {', '.join(spec.tiers)}"] if spec.tiers else []
    parts += [f'nodes "{spec.nodes}"'] if spec.nodes else []
    return ", ".join(parts)


def _events(service: NodeService, status: NodeServiceStatus, view: ServiceView) -> tuple[Event, ...]:
    before, after = service.status.rollout, status.rollout
    if before.target not in ("", after.target) and view.jobs:
        pace = f"{service.spec.update.max_unavailable} at a time"
        return (Event("RolloutStarted", f"a new version for {counted(status.desired, 'node')}, {pace}"),)
    if after.failed and not before.failed:
        return (Event("RolloutFailed", after.failed, "Warning"),)
    return ()
