"""Pins a job to its volumes' node, stops it while one is held, and starts it on their current copies."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rmctl.controllers.fleet.volumes.requests import EnsureVolume
from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.kinds.job.core.instances import Running, start_of
from rmctl.controllers.kinds.job.gate import gate
from rmctl.controllers.kinds.job.start import image_volumes
from rmctl.controllers.runtime.watches import Watches
from rmctl.controllers.workloads.disruption.policy import Request, co_located, is_serving
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command, quoted
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.names import Ref, job_ref
from rmctl.resources.records.event import Event
from rmctl.resources.status.health import health_of

WATCH = Watches(
    Volume, lambda _tx, volume: [job_ref(name, volume.project) for name in volume.status.users], ("removal",)
)
"""A job creates its volume again once a deletion has finished. Otherwise, the volume enqueues it."""
MISSING_GRACE_SECONDS = 5.0
"""How long a volume may be missing before its job is stalled. One `apply` may create the bundle first."""


class Wait(NamedTuple):
    """What a job is waiting for, and the command that helps."""

    subject: str
    step: str = ""
    stalls_after: float | None = None
    """The seconds after which the job is stalled. None if the wait can end by itself."""


class Mounted(NamedTuple):
    """One of the job's volumes. `name` is its name in `container.volumes`, and `volume` is None if it is missing."""

    name: str
    ref: Ref
    volume: Volume | None


def _list(builder: DecisionBuilder) -> Iterator[Mounted]:
    if not builder.view.volumes:
        return
    for name, stored in builder.job.spec.volumes.items():
        yield Mounted(name, Ref("volume", stored, builder.job.project), builder.view.volumes[stored])


def track(builder: DecisionBuilder) -> DecisionBuilder:
    """Create the job's missing volumes, and pin it to the node that holds their data."""
    job = builder.job
    before = builder.status.volumes
    if builder.view.needs_durable_node != bool(builder.status.needs_durable_node):
        builder = builder.with_status(needs_durable_node=builder.view.needs_durable_node or None)
    if not (builder.view.volumes or before or builder.status.resuming):
        return builder
    names = {*builder.view.volumes, *(name for name in before if name.startswith(f"{job.name}."))}
    dropped = [Ref("volume", name, job.project) for name in before if name not in names]
    missing = (ref for name, ref, volume in _list(builder) if volume is None and name not in job.spec.used_volumes)
    builder = builder.adding(changes=() if job.deleting else map(EnsureVolume, missing), enqueue=dropped)
    node = next(iter(_homes(builder)), builder.status.data_node)
    is_over = isinstance(builder.wanted_state, Running) or builder.view.evicting or not job.spec.active
    resuming = builder.status.resuming and not is_over
    return builder.with_status(volumes=tuple(sorted(names)), data_node=node, resuming=resuming)


def _homes(builder: DecisionBuilder) -> dict[str, Ref]:
    """Return the nodes that hold the job's data. Scoped data is left behind on a node that has been abandoned."""
    return {
        volume.node: ref
        for name, ref, volume in _list(builder)
        if volume is not None and volume.node is not None and volume.is_for(builder.job.claim_on(name))
        if volume.is_persistent or not builder.view.node(volume.node).abandoned
    }


def _new_home(builder: DecisionBuilder) -> Volume | None:
    """Return the co-located job's volume that this job must follow, if it has no data of its own."""
    reachable = (
        volume for volume in builder.view.neighbor_volumes if not builder.view.node(volume.node or "").abandoned
    )
    return None if builder.job.spec.keeps_data else next(reachable, None)


def stop_for_data(builder: DecisionBuilder) -> DecisionBuilder:
    """Replace the desired instance, without counting a restart, if a volume is held or has another copy now."""
    if builder.stored is not None:  # `track` has seen the new spec's volumes
        builder = builder.with_status(data_node=next(iter(_homes(builder)), builder.status.data_node))
    if builder.job.deleting or not _has_volumes(builder) or (allocation := builder.wanted_allocation) is None:
        return builder
    reason = "" if builder.wanted_life in ("allocated", "ended") else _reason_to_stop(builder, allocation.node)
    if not reason:
        return builder
    # A backup or a move has passed the rules before it held the volume, and has given the job its permit.
    event = Event("JobUpdated", f"is stopping: {reason}")
    view = builder.view
    follows_undeclared_data = any(volume.image_job for volume in view.neighbor_volumes)
    resuming = bool(view.volumes or view.image_volumes or view.leaving_volume or follows_undeclared_data)
    return gate.end_instance(builder, Request("volumeData"), event=event, resuming=resuming).builder


def _has_volumes(builder: DecisionBuilder) -> bool:
    view = builder.view
    return bool(view.volumes or view.neighbor_volumes or view.image_volumes or view.leaving_volume)


def _reason_to_stop(builder: DecisionBuilder, node: str) -> str | None:
    start = start_of(builder.view, builder.wanted)
    mounts = None if start is None else start.request.get("mounts")
    mounted = {mount["volume"]: mount["name"] for mount in (mounts or {}).values()}
    for _, ref, volume in _list(builder):
        if volume is None or (ref.name not in mounted and (mounts is not None or builder.outdated)):
            continue
        current = volume.status.current
        if volume.status.hold and volume.status.operation is None:  # its advice would go stale in an event
            return f"{ref} has a copy that this server does not know; see {quoted('why', ref)}"
        if volume.status.hold:
            return f"{ref} {volume.status.hold}"
        if current is not None and (current.node != node or mounted.get(ref.name, current.name) != current.name):
            return f"{ref} has a new copy on {current.node}"
    if reason := image_volumes.find_reason_to_stop(
        builder.job, builder.view, node, None if start is None else start.request
    ):
        return reason
    leaving = builder.view.leaving_volume
    if leaving is not None and leaving.node == node and _was_cleared_as_unready(builder):
        return f"{leaving.ref} {leaving.status.hold}"
    moved = _new_home(builder)
    if moved is None or moved.node == node:
        return None
    if builder.outdated and not moved.status.is_moving:
        return None  # only the new spec may share that node, and its update has to pass the rules
    return f"{moved.ref} is now on {moved.node}"


def _was_cleared_as_unready(builder: DecisionBuilder) -> bool:
    """Return True if a move needed no permit for the instance, and has therefore ignored the job's protection.

    Such an instance cannot keep running until the switch, because it may be ready by then.
    """
    permit = builder.status.disruption
    return not is_serving(builder.job) and (permit is None or permit.instance != builder.wanted)


def find_placement_wait(builder: DecisionBuilder) -> Wait | None:
    """Return why the job must not take a node now. It does keep its capacity while a volume is held on that node."""
    if not _has_volumes(builder):
        return None
    if unclaimed := [own for own in image_volumes.list_own(builder.job, builder.view) if own.status.unclaimed]:
        return _wait_for(unclaimed[0])
    for name, ref, volume in _list(builder):
        if volume is None and name in builder.job.spec.used_volumes:
            subject = f"{ref}, which does not exist; apply it, or import its data"
            return Wait(subject, "rmctl get volumes", MISSING_GRACE_SECONDS)
        if volume is not None and _is_unavailable(builder, volume):
            return _wait_for(volume)
    homes = _homes(builder)
    spec = builder.job.spec
    for volume in builder.view.neighbor_volumes if spec.shares_replica else ():
        if builder.view.node(volume.node or "").abandoned:
            return _wait_for(volume)
        homes.setdefault(volume.node or "", volume.ref)
    if len(homes) > 1:
        (_, first), (node, _), *_ = sorted(homes.items(), key=lambda home: home[0] == spec.data_node)
        places = " and ".join(f"{ref} is on {name}" for name, ref in homes.items())
        volumes = (*filter(None, builder.view.volumes.values()), *builder.view.neighbor_volumes)
        busy = next((volume.ref for volume in volumes if volume.status.operation), None)
        absent = next((ref for name, ref in homes.items() if not builder.view.node(name).connected), None)
        obstacle = absent or busy
        step = command("migrate", first, "--to", node) if obstacle is None else command("why", obstacle)
        return Wait(f"its volumes to be on one node: {places}", step, 0.0 if busy is None else None)
    moved = _new_home(builder)
    home = next(iter(homes), None) or (moved and moved.node)
    bound = spec.data_node if spec.bundle_volumes or not _homes(builder) else None
    return Wait(f"its replica to follow its data to {home}") if home and bound not in (None, home) else None


def list_awaited(builder: DecisionBuilder) -> Iterator[Ref]:
    """Yield everything that a wait for a volume depends on."""
    view = builder.view
    job = builder.job
    yield from (ref for _, ref, _ in _list(builder))
    yield from (volume.ref for volume in (*view.neighbor_volumes, *view.image_volumes))
    yield from (other.ref for other in co_located(job, view.sibling_jobs))
    yield from filter(None, [view.volume_rival, view.leaving_volume and view.leaving_volume.ref])
    yield from (Ref("node", name) for name in view.nodes)


def _wait_for(volume: Volume) -> Wait:
    return Wait(_describe(volume), command("why", volume.ref), 0.0 if _needs_operator(volume) else None)


def _needs_operator(volume: Volume) -> bool:
    """An operation is stored before the conditions reflect it."""
    health = health_of(volume)
    return health.stalled and health.meaning.lacks_data and volume.status.operation is None


def find_start_stall(builder: DecisionBuilder) -> Wait | None:
    """Return the wait for a volume that the job cannot mount on its node until an operator acts."""
    own = (volume for name, _, volume in _list(builder) if volume and volume.is_for(builder.job.claim_on(name)))
    return next((_wait_for(volume) for volume in own if _needs_operator(volume)), None)


def hold(builder: DecisionBuilder, wait: Wait, node: str | None = None, cite: Event | None = None) -> DecisionBuilder:
    """Report the wait. `node` is the node on which the job holds capacity."""
    message = f"is waiting for {wait.subject}"
    since = builder.status.waiting_since or builder.now
    stalls_at = None if wait.stalls_after is None else since + wait.stalls_after
    is_stalled = stalls_at is not None and builder.now >= stalls_at
    return builder.blocked_by("WaitingForVolume", wait.step).holding(
        "Volume",
        message,
        *list_awaited(builder),
        until=stalls_at,
        node=node,
        stalled=("VolumeUnavailable", f"it {message}") if is_stalled else None,
        cite=cite,
    )


def _is_unavailable(builder: DecisionBuilder, volume: Volume) -> bool:
    status = volume.status
    current = volume.status.current
    if status.hold:
        return status.operation is None or current is None or status.operation.node != current.node
    return volume.is_persistent and current is not None and builder.view.node(current.node).abandoned


def describe_misplacement(builder: DecisionBuilder, node: str) -> str | None:
    """Return why the job must give up an allocation on `node` that it has not used yet, or None."""
    if find_placement_wait(builder) is not None:
        return "it is waiting for a volume"
    if builder.view.node(node).lost and describe_start_wait(builder, node):
        return "the node is lost"  # only a connected node can end that wait
    data = builder.status.undeclared_data
    if data is not None and builder.status.data_node == data.node != node:
        return f"it is {data.describe_pin()}"
    homes = _homes(builder)
    moved = _new_home(builder)
    if not homes and moved is not None and moved.node is not None:
        homes = {moved.node: moved.ref}
    return next((f"{ref} is on {home}" for home, ref in homes.items() if home != node), None)


def describe_start_wait(builder: DecisionBuilder, node: str) -> str | None:
    """Return what the job is waiting for before it can mount its volumes on `node`, or None."""
    for name, ref, volume in _list(builder):
        current = None if volume is None else volume.status.current
        if volume is None or current is None or not volume.is_for(builder.job.claim_on(name)):
            is_busy = volume is not None and (volume.status.operation is not None or volume.deleting)
            return _describe(volume) if volume is not None and is_busy else f"{ref} to be created"
        if volume.status.hold or volume.status.state == "Lost" or current.sealed or current.node != node:
            return _describe(volume)
    if (unready := image_volumes.find_unready(builder.job, builder.view, node)) is not None:
        return _describe(unready)
    if builder.view.leaving_volume is not None:  # an instance that started now would be stopped to follow it
        return _describe(builder.view.leaving_volume)
    return None if builder.view.volume_rival is None else f"{builder.view.volume_rival}, which shares a volume, to stop"


def mounts(builder: DecisionBuilder) -> Document:
    """Return the start request's `mounts`: the current copy of each volume, or a drill's temporary copy."""
    spec = builder.job.spec
    if spec.drill is not None and spec.container is not None:
        mount = {"name": spec.drill.engine_name, "volume": spec.drill.volume, "id": spec.drill.copy_id, "create": False}
        return dict.fromkeys(spec.container.named_volumes, mount)
    copies = ((name, ref, volume.status.current) for name, ref, volume in _list(builder) if volume is not None)
    return {
        name: {"name": copy.name, "volume": ref.name, "id": copy.id, "create": not copy.created}
        | ({"firstClaim": copy.first_claim} if copy.first_claim else {})
        for name, ref, copy in copies
        if copy is not None
    }


def _describe(volume: Volume) -> str:
    ready = conditions.find(volume.status.conditions, "Ready")
    return str(volume.ref) if ready is None else f"{volume.ref}, which {volume.status.hold or ready.message}"
