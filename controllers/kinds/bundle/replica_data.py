"""Binds each replica to the node that holds its data, and decides which bundle volumes exist.

A job records the node on which it has run with data, the bundle copies that node to its own status, and all the jobs
that share the replica then receive it in their spec. The binding therefore outlives any one job.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from rmctl.controllers.kinds.bundle.view import BundleView
from rmctl.controllers.messages import starting_over
from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob, run_fingerprint
from rmctl.controllers.workloads.expansion.replica_fields import shares_node
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document, without
from rmctl.resources.instants import latest, rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.replica_data import ReplicaData
from rmctl.resources.model import updated
from rmctl.resources.names import ROLES, Ref
from rmctl.resources.records.event import Event
from rmctl.resources.values import changed

NO_DATA = ReplicaData()


@dataclass(frozen=True)
class DataPlan:
    """The replicas' data by role. `restarts` maps the jobs that must run again to their new `restartedAt`."""

    replicas: dict[str, ReplicaData] = field(default_factory=dict)
    restarts: Mapping[str, float] = field(default_factory=dict)
    events: tuple[Event, ...] = ()
    enqueue: tuple[Ref, ...] = ()


EMPTY_PLAN = DataPlan()


def plan_data(bundle: Bundle, expected: Sequence[ExpectedJob], view: BundleView, now: float) -> DataPlan:
    plan = EMPTY_PLAN
    if not (bundle.spec.network or bundle.spec.volumes or bundle.status.data):
        return plan
    for role in ROLES:
        desired = [job.spec for job in expected if job.spec.role == role]
        jobs = [job for job in view.jobs if job.spec.role == role]
        before = bundle.status.data.get(role, NO_DATA)
        data = _current_data(bundle, role, desired, jobs)
        fixed = _list_fixed_nodes(jobs, view)
        if fixed and data.node not in fixed:
            data = updated(data, node=fixed[0])
        if data.node is not None and data.node == before.node and not fixed and _is_abandoned(bundle, before, view):
            plan, data = _start_over(plan, role, data, jobs, now)
        elif data.node is not None and (data.node in view.data_nodes or before.node is None):
            data = updated(data, restarted_at=_last_restart(bundle, data))
        replicas = plan.replicas if data == NO_DATA else {**plan.replicas, role: data}
        plan = changed(plan, replicas=replicas, events=(*plan.events, *_events(role, before, data)))
    return plan


def _current_data(bundle: Bundle, role: str, desired: Sequence[JobSpec], jobs: Sequence[Job]) -> ReplicaData:
    """Return a replica's volumes and node. Nothing is released while an instance with an older spec may be using it."""
    before = bundle.status.data.get(role, NO_DATA)
    specs = (*desired, *(job.spec for job in jobs))
    is_changing = any(map(_has_old_instance, jobs))
    names = {name for spec in specs for name in spec.bundle_volumes}
    names |= {name for name in before.volumes if is_changing or (desired and name in bundle.spec.volume_names)}
    prefix = f"{bundle.uid}.{bundle.generation}.{role}"
    volumes = {name: before.volumes.get(name, f"{prefix}.{name}") for name in sorted(names)}
    storing = {spec.job_name for spec in specs if spec.shares_replica and spec.keeps_data}
    if not (volumes or is_changing or storing):
        return NO_DATA
    used = (job.status.data_node for job in jobs if job.spec.job_name in storing)
    return updated(before, node=before.node or next(filter(None, used), None), volumes=volumes)


def _list_fixed_nodes(jobs: Sequence[Job], view: BundleView) -> list[str]:
    """Return the nodes of the volumes that the replica must follow: persistent ones, and those moved or restored."""
    names = (name for job in jobs if job.spec.shares_replica and not job.deleting for name in job.spec.volumes.values())
    volumes = (view.volumes[name] for name in names if name in view.volumes)
    return [volume.node for volume in volumes if volume.node and (volume.is_persistent or volume.was_placed)]


def _has_old_instance(job: Job) -> bool:
    is_replaced = job.deleting or job.status.run_fingerprint != run_fingerprint(job.spec)
    return job.status.phase == "stopping" or (job.status.shares_replica and is_replaced)


def _is_abandoned(bundle: Bundle, data: ReplicaData, view: BundleView) -> bool:
    """Return True if an operator has declared the node lost, or has restarted the bundle since the node was deleted."""
    node = view.data_nodes.get(data.node or "")
    return _last_restart(bundle, data) != data.restarted_at if node is None else node.status.given_up


def _last_restart(bundle: Bundle, data: ReplicaData) -> float | None:
    """A write that removes `restartedAt`, or sets an earlier one, is not a restart."""
    return latest((bundle.spec.restarted_at, data.restarted_at))


def _start_over(
    plan: DataPlan, role: str, data: ReplicaData, jobs: Sequence[Job], now: float
) -> tuple[DataPlan, ReplicaData]:
    """Unbind a replica from its abandoned node, once a job needs another node and all jobs have let go of this one.

    A stopped replica stays bound, in case the node returns. Jobs begin a new run, so that completed ones fill the empty
    volumes again, and `after` applies again.
    """
    sharing = [job for job in jobs if job.spec.shares_replica]
    if not any(map(_is_waiting_for_data, sharing)):
        return plan, data
    if holding := tuple(job.ref for job in sharing if data.node in (job.status.node, job.status.data_node)):
        return changed(plan, enqueue=(*plan.enqueue, *holding)), data
    restarts = {
        job.name: max(now, (job.spec.restarted_at or 0.0) + 1)
        for job in sharing
        if job.spec.schedule is None and job.status.verdict is None
    }
    assert data.node is not None
    message = f"the {role} replica {starting_over(data.node)}"
    events = (*plan.events, Event("BundleUpdated", message, "Warning"))
    return changed(plan, restarts={**plan.restarts, **restarts}, events=events), ReplicaData(volumes=data.volumes)


def _is_waiting_for_data(job: Job) -> bool:
    ready = conditions.find(job.status.conditions, "Ready")
    return ready is not None and ready.reason == "DataLost"


def _events(role: str, before: ReplicaData, after: ReplicaData) -> list[Event]:
    message = f"the {role} replica stores its data on {after.node}, and can run only there"
    return [] if after.node in (None, before.node) else [Event("BundleUpdated", message)]


def changed_volumes(bundle: Bundle, after: Mapping[str, ReplicaData]) -> list[Ref]:
    """Return the bundle volumes that have lost their ID, and whose data may therefore be retired."""
    return [
        Ref("volume", f"{bundle.name}.{role}.{name}", bundle.project)
        for role, data in bundle.status.data.items()
        for name, volume_id in data.volumes.items()
        if after.get(role, NO_DATA).volumes.get(name) != volume_id
    ]


def with_replica_data(documents: Mapping[str, Document], plan: DataPlan) -> dict[str, Document]:
    """Add each replica's node and volume IDs to the specs of the jobs that share it, including held jobs."""
    return {name: _with_data(document, plan, plan.restarts.get(name)) for name, document in documents.items()}


def _with_data(document: Document, plan: DataPlan, restarted_at: float | None) -> Document:
    if "network" not in document and "bundleVolumes" not in document:
        return document
    if not shares_node(document.get("network"), document.get("bundleVolumes", ()), document):
        return without(document, "dataNode", "volumeIds")
    data = plan.replicas.get(document["role"], NO_DATA)
    fields = {
        "dataNode": data.node,
        "volumeIds": {name: data.volumes[name] for name in document.get("bundleVolumes", ())},
        "restartedAt": None if restarted_at is None else rfc3339(restarted_at),
    }
    return without(document, "dataNode", "volumeIds") | {name: value for name, value in fields.items() if value}
