"""The life of a machine that this server has ordered: started, awaited, given back.

The node's own pass orders its start and its end, each as one effect. A place that has no such machine is avoided for a
while. The node is removed once its machine is known not to exist.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

from rmctl.controllers.instance_description import description_of, launch_request, place_of
from rmctl.controllers.machine_requests import (
    CREDENTIALS_SECONDS,
    ENDED_ANNOTATION,
    launch_effect,
    terminate_effect,
)
from rmctl.controllers.runtime.decision import RequestDrain
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.devices import Device
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.node import MachineStatus, Node, NodePhase, NoSchedule, Terminate, Trouble
from rmctl.resources.kinds.pool import InstanceShape, PoolSpec, Tier
from rmctl.resources.records.agent_report import Inventory
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import Effect, EffectRecord
from rmctl.resources.records.machine import SoldOut, are_planned

RUN, TERMINATE = "run/1", "terminate/1"
"""Keys of the two effects of a machine. A node has one machine: after a refusal the job gets another node."""
SOLD_OUT_SECONDS: Mapping[str | None, float] = {
    "NO_CAPACITY": 180.0,
    "SUBNET_FULL": 180.0,
    "RECLAIMED": 180.0,
    "QUOTA": 600.0,
    "CREDENTIALS": CREDENTIALS_SECONDS,
    "INVALID": 300.0,
    "NOT_OFFERED": 21_600.0,
}
"""How long a place is left out after a refusal with this code."""
TROUBLES: Mapping[str | None, Literal["BadCredentials", "Unreachable", "Throttled"]] = {
    "CREDENTIALS": "BadCredentials",
    "LATER": "Unreachable",
    "UNKNOWN": "Unreachable",
    "THROTTLED": "Throttled",
}
"""By the code of an order that is still open."""
JOBS_SECONDS = 30.0
"""How often a node whose machine is to end looks for jobs on it. The last one to leave wakes it, but for a crash."""
LACKING_SECONDS = 3600.0
"""How long a type is left out after a machine that has less than it declares."""
TAKEN_AWAY = "taken away by its provider"
"""The reason to clean up after a machine that this server has not ended."""
NO_TIER = Tier(name="none", kind="aws", scale_out="elastic")


@dataclass(frozen=True)
class MachineLife:
    """What a pass concludes about the machine of a node whose agent has not connected yet."""

    phase: NodePhase
    status: MachineStatus
    provider_id: str | None = None
    order: Effect | None = None
    terminate: Terminate | None = None
    sold_out: tuple[SoldOut, ...] = ()
    ready: Condition | None = None
    next_check: float | None = None


def is_ordered(node: Node) -> bool:
    """Whether the machine of the node is one that this server starts and ends."""
    return node.spec.provider != "agent"


def assess(
    node: Node, effects: Mapping[str, EffectRecord], pool: PoolSpec | None, agents: str, region: str, now: float
) -> MachineLife:
    """Order the machine, or see how its start goes.

    `agents` is the address that its agent connects to, and `region` that of machines whose node names none.
    """
    tier = _tier_of(node, pool)
    run = effects.get(RUN)
    known = node.status.machine or MachineStatus(ordered_at=now)
    if node.deleting and not known.problem:
        known = known.model_copy(update={"problem": "the node is being deleted"})
    if run is None:
        instance = description_of(node, pool)
        if instance is None:
            problem = f"its tier no longer has the instance type {node.spec.instance_type}"
            failed = known.model_copy(update={"problem": problem})
            return MachineLife("terminated", failed, ready=_ready("ProvisionFailed", problem))
        request = launch_request(node, instance, agents, region)
        order = None if node.deleting else launch_effect(node.spec.provider, 1, request)
        return MachineLife("prospective", known, order=order, ready=_ready("Provisioning", "its machine is ordered"))
    if run.state == "rejected":
        problem = f"{node.spec.provider} refused the machine: {run.error or run.code or 'no reason given'}"
        refused = known.model_copy(update={"problem": problem})
        places = (_sold_out(node, run, now),) if run.code in SOLD_OUT_SECONDS else ()
        return MachineLife("terminated", refused, sold_out=places, ready=_ready("ProvisionFailed", problem))
    if run.state != "applied":
        error = f": {run.error}" if run.error else ""
        return _awaited(known, tier, "prospective", f"its machine is being started{error}", None, now)
    if ENDED_ANNOTATION in node.annotations:
        problem = f"its machine {run.external_ref} has ended"
        ended = known.model_copy(update={"problem": problem})
        end = Terminate(issued_at=now, reason=problem)
        return MachineLife("booting", ended, run.external_ref, terminate=end, ready=_ready("ProvisionFailed", problem))
    booting = known if known.booting_since else known.model_copy(update={"booting_since": now})
    return _awaited(booting, tier, "booting", f"{run.external_ref} boots", run.external_ref, now)


def _tier_of(node: Node, pool: PoolSpec | None) -> Tier:
    """Its tier, with the default times if the pool does not have that any more."""
    return (pool.tier(node.spec.tier or "") if pool is not None else None) or NO_TIER


def shape_of(node: Node, pool: PoolSpec | None) -> InstanceShape | None:
    """The type of a machine that this server has ordered, as it was planned."""
    instance = description_of(node, pool)
    return None if instance is None else instance.shape


def lacking(node: Node, planned: Sequence[Device], found: Sequence[Device], now: float) -> tuple[SoldOut, ...]:
    """Avoid a type of machine for a while if one has just come with fewer GPUs than the pool describes."""
    came, most = sum(device.kind == "gpu" for device in found), len(planned)
    if not are_planned(device.id for device in planned) or came >= most:
        return ()
    reason = f"{node.name} came with {came} of the {most} gpus that the pool describes"
    return (_place_of(node, now + LACKING_SECONDS, reason),)


def overstated(
    node: Node, shape: InstanceShape | None, claims: Sequence[Allocation], has: Inventory, now: float
) -> tuple[SoldOut, ...]:
    """Avoid a type of machine for a while if one has just come that is too small for a job which it was ordered for.

    The job may have left already: then the claims that the node had before count.
    """
    if shape is None or node.status.phase not in ("prospective", "booting"):
        return ()
    before = {name: amount.reserved for name, amount in node.status.capacity.items()}
    for name, unit, declared, came, claimed in (
        ("vcpu", "vCPU", shape.total_capacity, has.capacity_milli / 1000, [a.capacity_milli / 1000 for a in claims]),
        ("cores", "cores", shape.total_cores, has.cores, [a.cores for a in claims]),
        ("memory", "MiB of memory", shape.memory_mib, has.memory_mib, [a.memory_mib for a in claims]),
    ):
        if came < declared and max(claimed, default=before.get(name, 0.0)) > came:
            reason = f"{shape.instance_type} declares {declared:g} {unit}, its machine has {came:g}"
            return (replace(_place_of(node, now + LACKING_SECONDS, reason), place=""),)
    return ()


def _awaited(
    known: MachineStatus, tier: Tier, phase: NodePhase, words: str, provider_id: str | None, now: float
) -> MachineLife:
    """Jobs leave after the provision timeout. The machine may still come, until the end of the startup grace."""
    late_at = known.ordered_at + tier.provision_timeout_seconds
    ends_at = known.ordered_at + tier.startup_grace_seconds
    terminate = None
    if now >= late_at and not known.problem:
        known = known.model_copy(update={"problem": "its machine did not come in time"})
    if now >= ends_at:
        terminate = Terminate(issued_at=now, reason="startup grace: its agent never connected")
    until = rfc3339(float(int(late_at if now < late_at else ends_at)))
    then = "any jobs on it are placed elsewhere then" if now < late_at else "the machine is terminated then"
    return MachineLife(
        phase,
        known,
        provider_id,
        terminate=terminate,
        ready=_ready("Booting", f"{words}, until {until} at the latest; {then}"),
        next_check=late_at if now < late_at else ends_at if now < ends_at else None,
    )


def lost_request(
    node: Node, lost_at: float | None, claims: Sequence[object], kept_seconds: float, now: float, *, reclaimed: bool
) -> Terminate | None:
    """Give back the machine of a lost node: at once if its provider has taken it or will, else after `kept_seconds`."""
    reclaimed = reclaimed or ENDED_ANNOTATION in node.annotations
    if not is_ordered(node) or claims or lost_at is None or not (reclaimed or now >= lost_at + kept_seconds):
        return None
    why = TAKEN_AWAY if reclaimed else f"lost for {format_duration(kept_seconds)}"
    return Terminate(issued_at=now, reason=why)


def drains(node: Node, drain: Drain | None, claims: Sequence[object], *, idle: bool) -> tuple[RequestDrain, ...]:
    """The drain that precedes the end of an idle machine, or of one whose node is deleted under its jobs."""
    if (
        is_ordered(node)
        and node.deleting
        and claims
        and (drain is None or not drain.runs)
        and node.status.terminate is None
    ):
        return (RequestDrain(node.name, {"force": True, "reason": "the node is deleted"}),)
    return (RequestDrain(node.name, {"reason": "no jobs"}),) if idle else ()


def with_trouble(known: MachineStatus | None, effects: Mapping[str, EffectRecord]) -> MachineStatus | None:
    """Note why an order is still open after two tries. One that fails once is nothing unusual."""
    if known is None:
        return None
    orders = (effects[key] for key in (RUN, TERMINATE) if key in effects)
    tried = (one for one in orders if not one.final and one.attempts > 1 and one.code in TROUBLES)
    trouble = next((Trouble(reason=TROUBLES[one.code], message=one.error or "") for one in tried), None)
    return known.model_copy(update={"trouble": trouble})


def is_ended_here(node: Node, terminate: Terminate) -> bool:
    """Whether this server ends the machine. Otherwise it only makes sure that nothing is left of it."""
    return ENDED_ANNOTATION not in node.annotations and terminate.reason != TAKEN_AWAY


def is_gone(effects: Mapping[str, EffectRecord]) -> bool:
    """Whether the machine is known not to exist: it was refused, never ordered, or has been terminated."""
    return effects.get(RUN) is None or is_refused(effects) or is_terminated(effects)


def is_refused(effects: Mapping[str, EffectRecord]) -> bool:
    """Whether there is no machine for the order, or not any more: its agent may have connected before it ended."""
    run = effects.get(RUN)
    return run is not None and run.state == "rejected"


def is_terminated(effects: Mapping[str, EffectRecord]) -> bool:
    """Whether the provider has terminated the machine."""
    end = effects.get(TERMINATE)
    return end is not None and end.state == "applied"


def provider_id(effects: Mapping[str, EffectRecord]) -> str | None:
    """The id that the provider gave to the machine, once it has started it."""
    run = effects.get(RUN)
    return run.external_ref if run is not None and run.state == "applied" else None


def orders(
    node: Node, awaited: MachineLife | None, terminate: Terminate | None, provider: str | None
) -> tuple[Effect, ...]:
    """The effects that the machine needs. It can be terminated once it is known by its id."""
    if not is_ordered(node):
        return ()
    if terminate is not None and provider is not None:
        return (terminate_effect(node.spec.provider, 1, node.name, provider),)
    return () if awaited is None or awaited.order is None else (awaited.order,)


def is_held_by(drain: Drain | None, blocks: Sequence[NoSchedule]) -> bool:
    """Whether a drain decides on the machine: it runs, or it keeps the machine until the node is uncordoned."""
    if drain is None:
        return False
    return drain.runs or (drain.spec.when_empty == "keep" and any(row.by == str(drain.ref) for row in blocks))


def idleness(node: Node, pool: PoolSpec | None, now: float, *, unused: bool) -> tuple[float | None, bool]:
    """(since when the node is unused, whether that is long enough to give its machine back).

    A spare stays until its spare pool ends it, or until it has had a job.
    """
    tier = _tier_of(node, pool)
    if not is_ordered(node) or not unused:
        return None, False
    since = node.status.idle_since or now
    return since, not node.is_spare and tier.idle_seconds > 0 and now >= since + tier.idle_seconds


def next_check(
    node: Node, pool: PoolSpec | None, idle_since: float | None, lost_at: float | None, kept_seconds: float, now: float
) -> float | None:
    """When an idle or lost machine is to be given back."""
    tier = _tier_of(node, pool)
    if not is_ordered(node):
        return None
    idle = None if idle_since is None or not tier.idle_seconds or node.is_spare else idle_since + tier.idle_seconds
    lost = None if lost_at is None else lost_at + kept_seconds
    return min((at for at in (idle, lost) if at is not None and at > now), default=None)


def _sold_out(node: Node, run: EffectRecord, now: float) -> SoldOut:
    return _place_of(node, now + SOLD_OUT_SECONDS[run.code], run.error or run.code or "", run.code or "")


def _place_of(node: Node, until: float, reason: str, code: str = "") -> SoldOut:
    spec = node.spec
    return SoldOut(spec.pool, spec.tier or "", spec.instance_type or "", place_of(spec), until, reason, code)


def _ready(reason: str, message: str) -> Condition:
    return condition("Ready", False, reason, message)
