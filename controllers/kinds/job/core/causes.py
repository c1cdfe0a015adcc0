"""Names the resource that makes a job unready, in its Ready condition."""

from __future__ import annotations

from collections.abc import Callable

from rmctl.controllers.kinds.job.core.decision import DecisionBuilder
from rmctl.controllers.workloads.dependencies import find_blocking
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources import conditions
from rmctl.resources.conditions import Cause
from rmctl.resources.kinds.job import DERIVED_VERDICTS, Job
from rmctl.resources.kinds.job_fields.references import reference_of
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import UNREACHABLE
from rmctl.resources.records.exits import ExitCause

NODE_LOSSES: frozenset[ExitCause] = frozenset({"nodeLost", "fenced", "nodeShutdown"})


def report(builder: DecisionBuilder) -> DecisionBuilder:
    reported = builder.status.conditions
    ready = conditions.find(reported, "Ready")
    if ready is None or ready.status == "True":
        return builder
    for rule in DELETION_RULES if builder.job.deleting else RULES:
        if (cause := rule(builder)) is not None:
            break
    if cause == ready.cause:
        return builder
    blamed = updated(ready, cause=cause)
    return builder.with_status(conditions=tuple(blamed if each is ready else each for each in reported))


def _volume(builder: DecisionBuilder) -> Cause | None:
    view = builder.view
    job = builder.job
    wait = builder.status.wait
    if builder.status.verdict is not None:
        return None
    is_awaited = wait is not None and wait.reason == "Volume"
    may_be_held = is_awaited and not (builder.status.node and view.node(builder.status.node).silent)
    for volume in (*filter(None, view.volumes.values()), *(view.neighbor_volumes if is_awaited else ())):
        if volume.status.state == "Lost" or (may_be_held and (volume.status.hold or volume.status.operation)):
            return Cause.of(volume.ref)
    for name, stored in job.spec.volumes.items() if is_awaited else ():
        if name in job.spec.used_volumes and view.volumes.get(stored) is None:
            return Cause.of(Ref("volume", stored, job.project), "Missing")
    return None


def _silent_node(builder: DecisionBuilder) -> Cause | None:
    """The view has the nodes that hold an instance of the job, or its data."""
    silent = [name for name, node in builder.view.nodes.items() if node.silent]
    if builder.status.node is not None:
        return Cause.of(Ref("node", builder.status.node)) if builder.status.node in silent else None
    if not silent or builder.status.verdict is not None:
        return None
    return Cause.of(Ref("node", silent[0]))


def _start(builder: DecisionBuilder) -> Cause | None:
    view = builder.view
    status = builder.status
    is_starting = status.phase == "starting" or (status.deferred is not None and status.deferred.reason == "NoSecret")
    if is_starting and view.absent_secret is not None:
        return Cause.of(Ref("secret", view.absent_secret, builder.job.project), "Missing")
    if view.full_node is not None:
        return Cause.of(Ref("node", view.full_node), "DiskFull")
    return None


def _dependency(builder: DecisionBuilder) -> Cause | None:
    status = builder.status
    reasons = {each.reason for each in (status.wait, status.deferred, status.verdict) if each is not None}
    if reasons.isdisjoint(("WaitingForJob", "DependencyFailed")):
        return None
    blocking = find_blocking(builder.view.dependencies)
    return None if blocking is None else Cause.of(blocking.subject)


def _awaited(builder: DecisionBuilder) -> Cause | None:
    view = builder.view
    wait = builder.status.wait
    match wait and wait.reason:
        case "Pool":
            return Cause.of(Ref("pool", builder.job.spec.pool), "Missing")
        case "WaitingForJob" | "BundleBroken" | "Primary" | "Straggler" | "Reservation" if wait is not None:
            refs = (*(job.ref for job in view.sibling_jobs), *(reservation.ref for reservation in view.reservations))
            return next((Cause.of(ref) for ref in refs if str(ref) in wait.on), None)
        case "Edge" if wait is not None:
            edge_node = next(name for name in reversed(wait.on) if name.startswith("node/"))
            return Cause.of(Ref("node", edge_node.removeprefix("node/")))
        case "Address":
            return _unplaced_peer(builder)
        case _:
            return None


def _unplaced_peer(builder: DecisionBuilder) -> Cause | None:
    job = builder.job
    key = next((key for key, places in job.spec.peers.items() if not places), None)
    if key is None:
        return None
    reference = reference_of(key)
    if reference.bundle:
        return Cause.of(Ref("bundle", reference.bundle, job.project))
    replica = (other for other in builder.view.sibling_jobs if other.spec.role == job.spec.role)
    peers = (other for other in replica if reference.job in (other.spec.job_name, other.spec.entry))
    return next((Cause.of(other.ref) for other in peers if not is_serving(other)), None)


def _gang(builder: DecisionBuilder) -> Cause | None:
    """Blame the member that has failed or is held up by something other than the gang."""
    status = builder.status
    if not any(each is not None and each.reason in ("Gang", "GangFailed") for each in (status.wait, status.verdict)):
        return None
    members = (other for other in builder.view.sibling_jobs if other.spec.entry == builder.job.spec.entry)
    return next((Cause.of(other.ref) for other in members if _holds_up_gang(other)), None)


def _holds_up_gang(member: Job) -> bool:
    status = member.status
    if status.verdict is not None:
        return status.verdict.reason not in DERIVED_VERDICTS
    return not is_serving(member) and (status.wait is None or status.wait.reason != "Gang")


def _broken_bundle(builder: DecisionBuilder) -> Cause | None:
    is_held = builder.job.spec.placing_stopped and builder.status.verdict is None
    return Cause.of(builder.job.belongs_to) if is_held else None


def _former_node(builder: DecisionBuilder) -> Cause | None:
    """Blame the unreachable node that a job without an instance is pinned to, or was lost with."""
    last = builder.status.last_exit
    pin = builder.job.spec.node
    if builder.status.phase not in ("pending", "backoff", "dropped") or builder.status.cancellation is not None:
        return None
    lost_with = last.node if last is not None and last.cause in NODE_LOSSES else None
    for name in filter(None, (lost_with, pin if builder.status.phase == "pending" else None)):
        node = builder.view.fleet.node(name)
        if node is not None and UNREACHABLE in node.no_schedule:
            return Cause.of(Ref("node", name))
    return None


def _empty_pool(builder: DecisionBuilder) -> Cause | None:
    blocker = builder.status.blocker
    return Cause.of(Ref("pool", builder.job.spec.pool)) if blocker and blocker.reason == "NoNodes" else None


RULES: tuple[Callable[[DecisionBuilder], Cause | None], ...] = (
    _volume,
    _silent_node,
    _start,
    _dependency,
    _awaited,
    _gang,
    _former_node,
    _broken_bundle,
    _empty_pool,
)
"""The first rule that names a cause wins. A lost volume comes before its node, which it names itself."""
DELETION_RULES = (_silent_node, _start)
"""What has kept a job from running does not keep it from being deleted."""
