"""Node: follows a registered machine by its heartbeats, adds up the claims on it, and opens or closes it for jobs."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar

from rmctl.controllers import kept_volumes
from rmctl.controllers.fleet.changes import Avoid, Vacant
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.node import (
    backoff,
    capacity,
    health,
    idleness,
    images,
    interrupted,
    launch,
    lifecycle,
    machine,
    schedulable,
    termination,
)
from rmctl.controllers.kinds.node.watches import NODE_HOOKS, NODE_WATCHES
from rmctl.controllers.machine_effects import LAUNCH_KEY, ZONE_ANNOTATION
from rmctl.controllers.messages import counted
from rmctl.controllers.node_loss import Silence
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.service_nodes import is_there, selects
from rmctl.controllers.supply import NO_SUPPLY, Supply
from rmctl.controllers.warmth import warmth
from rmctl.resources.conditions import condition, find
from rmctl.resources.devices import Device
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import NicStatus, Node, NodeStatus, NoSchedule, SpareStatus
from rmctl.resources.kinds.node_service import PROJECT, SERVICES_FINALIZER, NodeService, job_name_on
from rmctl.resources.kinds.pool import Health, Pool
from rmctl.resources.names import Ref, people
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.effect import EFFECTS_FINALIZER, EffectRecord
from rmctl.resources.records.event import Event
from rmctl.resources.records.machine import SoldOut

ALONE = Silence(1, ())


@dataclass(frozen=True)
class NodeView:
    """The data that a pass over a node reads."""

    facts: NodeFacts | None = None
    allocations: Sequence[Allocation] = ()
    pool: Pool | None = None
    silence: Silence = ALONE
    """How many other nodes of the pool are silent too; only counted if this one is."""
    server_started_at: float = 0.0
    """No silence is counted from before this instant."""
    blocks: Sequence[NoSchedule] = ()
    health: health.HealthReport = health.NOTHING
    single_use: Sequence[str] = ()
    """Jobs on this node with `singleUse`: the machine is terminated after them."""
    devices: Sequence[Device] = ()
    """The devices as placement has them."""
    effects: Mapping[str, EffectRecord] = field(default_factory=dict)
    """The orders for its machine, if this server starts it, and the pulls of images."""
    images: Collection[str] = ()
    """The images that it should hold as a spare."""
    agents: str = ""
    """The address to which the agents of new machines connect."""
    region: str = ""
    """Where its machine is started if the node names no region."""
    supply: Supply = NO_SUPPLY
    """Only read until the agent of a launched instance connects."""
    kept_seconds: float = 3600.0
    """How long the machine of a lost node is kept: it may come back."""
    drain: Drain | None = None
    interruption: Interruption | None = None
    services: Mapping[str, NodeService] = field(default_factory=dict)
    """The node services by the name of the job that each has or could have here."""
    service_jobs: Collection[str] = ()
    """Those of these jobs that exist."""
    volume_jobs: Sequence[Job] = ()
    """The jobs whose volumes keep its instance from being terminated as idle."""


class NodeController:
    kind: ClassVar[str] = "node"
    places: ClassVar[bool] = False
    watches = NODE_WATCHES
    hooks = NODE_HOOKS

    def observe(self, resource: Node, reader: FleetReader) -> NodeView:
        pool = reader.find(Ref("pool", resource.spec.pool))
        facts = reader.facts(resource.name)
        silence = ALONE
        if facts is not None and lifecycle.is_silent(facts, None if pool is None else pool.spec, reader):
            silence = reader.silence_around(resource)
        allocations = tuple(reader.allocations(node=resource.name))
        rules = pool.spec.health if isinstance(pool, Pool) else Health()
        drain = reader.find(Ref("drain", resource.name))
        services = {job_name_on(one.name, resource.name): one for one in reader.node_services()}
        is_launching = machine.is_ordered(resource) and facts is None
        return NodeView(
            facts=facts,
            allocations=allocations,
            devices=reader.devices(resource.name),
            pool=pool if isinstance(pool, Pool) else None,
            silence=silence,
            server_started_at=reader.server_started_at,
            blocks=tuple(reader.blocks(resource.name)),
            health=health.observe(resource, rules, reader),
            single_use=lifecycle.single_use_jobs(allocations, reader),
            effects={one.key: one for one in reader.effects(resource.uid)} if _has_effects(resource) else {},
            images=() if resource.spec.spare is None else reader.images_of(resource.spec.spare.warm_for),
            agents=reader.scheduling().agents,
            region=reader.scheduling().regions.get(resource.spec.provider, ""),
            supply=Supply.of(reader, resource.spec.pool) if is_launching else NO_SUPPLY,
            kept_seconds=reader.scheduling().keep_lost_seconds,
            drain=drain if isinstance(drain, Drain) else None,
            interruption=interrupted.find_interruption(resource, reader),
            services=services,
            service_jobs=[name for name in services if reader.find(Ref("job", name, PROJECT)) is not None],
            volume_jobs=kept_volumes.observe(resource, allocations, reader),
        )

    def decide(self, resource: Node, view: NodeView, facts: Facts) -> Decision:
        node = resource
        claims = tuple(claim for claim in view.allocations if not claim.service)
        rules = None if view.pool is None else view.pool.spec
        life = lifecycle.assess_liveness(
            node, view.facts, rules, view.silence, started=view.server_started_at, now=facts.now
        )
        terminated_at = machine.terminated_at(view.effects)
        life = lifecycle.give_up(node, life, facts.now, terminated_at=terminated_at, occupied=bool(view.allocations))
        awaited = None
        if machine.is_ordered(node) and view.facts is None:
            awaited = launch.assess(node, _launch_view(view), facts.now)
            life = lifecycle.Liveness(awaited.phase, next_check=awaited.next_check)
        health_rules = Health() if rules is None else rules.health
        state = health.assess_health(node, view.health, health_rules, facts.now)
        single_use_job = lifecycle.single_use_job(node, view.single_use)
        reclaimed = view.interruption is not None or machine.is_refused(view.effects)
        terminate = (
            lifecycle.termination_request(node, single_use_job, claims, facts.now)
            or lifecycle.drained_request(node, view.drain, claims, facts.now)
            or (None if awaited is None else awaited.terminate)
            or termination.after_loss(node, life.lost_at, claims, view.kept_seconds, facts.now, reclaimed=reclaimed)
            or termination.after_deletion(node, facts.now)
        )
        ends_jobs = view.drain is not None and view.drain.ends_jobs(facts.now)
        waits_for_jobs = bool(claims) and (terminate is not None or life.phase == "terminated")
        if waits_for_jobs and not ends_jobs:
            terminate = node.status.terminate
        provider_id = machine.provider_id(view.effects) or node.status.provider_id
        taken = bool(claims) or terminate is not None or idleness.is_held_by(view.drain, view.blocks)
        idle_since = idleness.idle_since(node, facts.now, unused=life.phase == "running" and not taken)
        idle_until = idleness.expires_at(node, rules, idle_since)
        idle = idle_until is not None and facts.now >= idle_until
        kept_until = life.lost_at + view.kept_seconds if life.lost_at and machine.is_ordered(node) else None
        reasons = schedulable.unschedulable_reasons(
            node,
            view.facts,
            life,
            unhealthy=state.unhealthy is not None,
            terminating=terminate is not None or node.deleting,
            late=awaited is not None and bool(awaited.status.problem),
        )
        rows = schedulable.no_schedule_rows(node, reasons, view.blocks, facts.now)
        spare = _spare(node, view)
        is_spare = spare is not None and not spare.consumed and terminate is None and not node.deleting
        held = () if view.facts is None else view.facts.inventory.images
        prefetch = images.assess(
            node.name, view.images if is_spare else (), held, view.effects, facts.now, running=life.phase == "running"
        )
        booking_change = capacity.next_booking_change(view.allocations, facts.now)
        devices, recovering, device_check = capacity.devices_for_placement(
            view.facts, view.devices, node.status, rules, facts.now
        )
        status = NodeStatus(
            observed_generation=node.generation,
            phase=life.phase,
            provider_id=provider_id,
            machine=machine.with_trouble(
                node, node.status.machine if awaited is None else awaited.status, view.effects
            ),
            idle_since=idle_since,
            address=None if view.facts is None else view.facts.inventory.address or None,
            zone=_zone(node, view.facts),
            instance_type=node.spec.instance_type,
            agent_version=None if view.facts is None else view.facts.inventory.agent_version or None,
            boot_id=None if view.facts is None else view.facts.boot_id or None,
            machine_id=None if view.facts is None else view.facts.inventory.machine_id or None,
            nics=_nics(view.facts),
            capacity=capacity.amounts(
                node.spec, view.facts, view.allocations, facts.now, machine.shape_of(node, rules)
            ),
            gpus=capacity.gpus(devices, view.allocations, facts.now),
            devices_well_since=recovering,
            ports=tuple(sorted({port for a in view.allocations for port in a.ports})),
            images=tuple(sorted(held)),
            capabilities=() if view.facts is None else tuple(sorted(view.facts.inventory.capabilities)),
            jobs=_jobs(view.allocations),
            no_schedule=rows,
            rejections=state.rejections,
            unhealthy=state.unhealthy,
            healthy_since=state.healthy_since,
            spare=spare,
            single_use=single_use_job,
            terminate=terminate,
            released=lifecycle.is_released(node, view.drain, view.blocks),
            silent_since=life.silent_since,
            lost_at=life.lost_at,
            given_up=life.given_up,
        )
        ready = lifecycle.ready_condition(node, life, view.silence, view.facts)
        if awaited is not None:
            ready = awaited.ready
        devices_state = health.devices_condition(node, devices, recovering)
        if ready.status == "True":
            problem = f"; {devices_state.message}" if devices_state and devices_state.status == "True" else ""
            ready = condition("Ready", True, "Connected", f"is connected, {_claimed(status)}{problem}")
        conditions = (
            ready,
            schedulable.schedulable_condition(node, rows, status.capacity),
            health.unhealthy_condition(node, state, health_rules),
            devices_state,
            interrupted.interrupted_condition(node, view.interruption),
            prefetch.condition,
        )
        status = status.model_copy(update={"conditions": tuple(found for found in conditions if found is not None)})
        rebooked = _reservations_of_failed_devices(node, devices, view.allocations)
        changed = (
            life.phase != node.status.phase
            or life.given_up != node.status.given_up
            or (status.machine, status.zone) != (node.status.machine, node.status.zone)
            or (terminate != node.status.terminate and (bool(claims) or view.interruption is not None))
            or (terminated_at is not None and bool(view.allocations))
        )
        gone = machine.is_ordered(node) and not view.allocations and machine.is_gone(view.effects)
        ended = gone and (terminate is not None or life.phase == "terminated")
        decision = Decision(
            status,
            changes=(
                *map(Avoid, _avoided(node, view, devices, facts.now) if awaited is None else awaited.backoffs),
                *capacity.rooms(node, view.facts, devices),
                *schedulable.block_changes(reasons, view.blocks, node.name),
                *termination.drains(node, view.drain, claims, idle=idle and not view.volume_jobs),
            ),
            guards=(Vacant(node.name),) if (terminate != node.status.terminate and not ends_jobs) or ended else (),
            effects=(
                *(() if awaited is None else awaited.effects),
                *termination.effects(node, terminate, provider_id, view.effects),
                *prefetch.effects,
            ),
            cancel=(*(() if awaited is None else awaited.cancel), *prefetch.cancel),
            finalizers=() if ended else _finalizers(node, view.allocations),
            remove=ended,
            events=(
                *_phase_events(node, life),
                *_status_events(node, status),
                *images.events(node, prefetch.condition),
            ),
            wake=(
                *(_wake(node, view.allocations) if changed else _pool_of(node, status)),
                *rebooked,
                *_services_of(node, status, view),
                *_spare_pool_of(node, status),
                *_drain_of(node, view.drain, status),
                *((view.interruption.ref,) if changed and view.interruption is not None else ()),
            ),
            requeue_after=_seconds_until_first(
                (
                    life.next_check,
                    state.next_check,
                    device_check,
                    booking_change,
                    prefetch.next_check,
                    *(at for at in (idle_until, kept_until) if at is not None and at > facts.now),
                    facts.now + termination.JOB_CHECK_SECONDS if waits_for_jobs else None,
                ),
                facts.now,
            ),
        )
        return kept_volumes.report(decision, node, view.volume_jobs if idle else ())


def _launch_view(view: NodeView) -> launch.LaunchView:
    return launch.LaunchView(
        pool=None if view.pool is None else view.pool.spec,
        effect=view.effects.get(LAUNCH_KEY),
        agents=view.agents,
        default_region=view.region,
        supply=view.supply,
        has_claims=bool(view.allocations),
        server_started_at=view.server_started_at,
    )


def _finalizers(node: Node, claims: Sequence[Allocation]) -> tuple[str, ...] | None:
    """Without that of the node services, once they have stopped. None: as they are."""
    if SERVICES_FINALIZER not in node.finalizers or any(claim.service for claim in claims):
        return None
    return tuple(name for name in node.finalizers if name != SERVICES_FINALIZER)


def _avoided(node: Node, view: NodeView, devices: Sequence[Device], now: float) -> tuple[SoldOut, ...]:
    """The type of the machine, if it has just come with less than the pool declares."""
    if view.facts is None:
        return ()
    shape = machine.shape_of(node, None if view.pool is None else view.pool.spec)
    too_small = backoff.after_overstatement(node, shape, view.allocations, view.facts.inventory, now)
    return too_small + backoff.after_missing_gpus(node, view.devices, devices, now)


def _zone(node: Node, facts: NodeFacts | None) -> str | None:
    return node.spec.zone or node.annotations.get(ZONE_ANNOTATION) or (facts and facts.inventory.zone) or None


def _has_effects(node: Node) -> bool:
    """Whether there may be orders for its machine, or pulls of images."""
    return machine.is_ordered(node) or node.spec.spare is not None or EFFECTS_FINALIZER in node.finalizers


def _nics(facts: NodeFacts | None) -> tuple[NicStatus, ...]:
    found = () if facts is None else facts.inventory.nics
    return tuple(NicStatus(name=nic.name, addresses=nic.addresses, speed_mbit=nic.speed_mbit) for nic in found)


def _jobs(allocations: Sequence[Allocation]) -> tuple[str, ...]:
    """The names for people; jobs of two projects may have the same. A job that is replaced may hold two claims."""
    return tuple(sorted(people(job.name) for job in {a.owner for a in allocations if a.owner.kind == "job"}))


def _claimed(status: NodeStatus) -> str:
    amount = status.capacity.get("vcpu")
    claimed = "" if amount is None else f"{amount.reserved:g} of {amount.cap:g} vcpu claimed, "
    return claimed + counted(len(status.jobs), "job")


def _wake(node: Node, allocations: Sequence[Allocation]) -> tuple[Ref, ...]:
    """The jobs on the node, since they report its silence, and the pool, since it counts silent nodes."""
    return (Ref("pool", node.spec.pool), *sorted({a.owner for a in allocations}))


def _reservations_of_failed_devices(
    node: Node, devices: Sequence[Device], allocations: Sequence[Allocation]
) -> tuple[Ref, ...]:
    """Reservations of devices that have just failed or disappeared: they may be booked on other devices."""
    healthy = {device.id for device in devices if device.healthy}
    failed = {gpu.id for gpu in node.status.gpus if gpu.healthy and gpu.id not in healthy}
    booked = (a.owner for a in allocations if a.owner.kind == "reservation" for b in a.devices if b.device in failed)
    return tuple(sorted(set(booked)))


def _pool_of(node: Node, status: NodeStatus) -> tuple[Ref, ...]:
    """The pool, if the node became unhealthy or healthy: it counts unhealthy nodes."""
    changed = (status.unhealthy is None) != (node.status.unhealthy is None)
    return (Ref("pool", node.spec.pool),) if changed else ()


def _services_of(node: Node, status: NodeStatus, view: NodeView) -> tuple[Ref, ...]:
    """The node services that have no job here although the node is there for them, or one that has to leave."""
    there = not node.deleting and is_there(status)
    return tuple(
        service.ref
        for name, service in view.services.items()
        if (there and selects(service.spec, node, view.pool)) != (name in view.service_jobs)
    )


def _drain_of(node: Node, drain: Drain | None, status: NodeStatus) -> tuple[Ref, ...]:
    """The drain, once a job has left the node or its machine is to be terminated."""
    changed = (status.jobs, status.terminate) != (node.status.jobs, node.status.terminate)
    return (drain.ref,) if drain is not None and drain.runs and changed else ()


def _spare(node: Node, view: NodeView) -> SpareStatus | None:
    if node.spec.spare is None:
        return None
    known = node.status.spare
    images = () if view.facts is None else view.facts.inventory.images
    return SpareStatus(
        consumed=any(not claim.service for claim in view.allocations) or (known is not None and known.consumed),
        warmth=0 if view.facts is None else warmth(images, view.images),
    )


def _spare_pool_of(node: Node, status: NodeStatus) -> tuple[Ref, ...]:
    """The spare pool, once a spare has come, opened, closed or changed its warmth."""
    before, after = (
        (one.phase, one.spare, one.terminate, {row.reason for row in one.no_schedule}) for one in (node.status, status)
    )
    return (Ref("spare-pool", node.spec.pool),) if node.spec.spare is not None and before != after else ()


def _seconds_until_first(instants: Sequence[float | None], now: float) -> float | None:
    return min((max(at - now, 0.0) for at in instants if at is not None), default=None)


def _status_events(node: Node, status: NodeStatus) -> Iterator[Event]:
    """Events for changes of the status other than its phase."""
    previous = node.status
    if status.unhealthy is not None and previous.unhealthy is None:
        yield Event("NodeUnhealthy", status.unhealthy.message, "Warning")
    if status.unhealthy is None and previous.unhealthy is not None:
        yield Event("NodeHealthy", "takes jobs again")
    now, before = (find(one.conditions, "DevicesUnhealthy") for one in (status, previous))
    if now is not None and (before is None or now.message != before.message):
        failed = now.status == "True"
        yield Event("DevicesUnhealthy" if failed else "DevicesHealthy", now.message, "Warning" if failed else "Normal")
    terminate = status.terminate
    if terminate is not None and previous.terminate is None and termination.is_own_decision(node, terminate):
        yield Event("NodeTerminated", f"termination requested: {terminate.reason}")
    if status.released and not previous.released:
        yield Event("NodeReleased", "is empty and kept: it registered itself")


def _phase_events(node: Node, life: lifecycle.Liveness) -> tuple[Event, ...]:
    if life.phase == node.status.phase:
        return ()
    match life.phase:
        case "running":
            return (Event("NodeStarted", "connected"),)
        case "booting" if machine.is_ordered(node):
            return (Event("NodeStarting", "its machine boots"),)
        case "silent":
            return (Event("NodeStopping", "is silent: no heartbeat", "Warning"),)
        case "lost" if life.terminated:
            return (Event("NodeStopped", "its instance has been terminated"),)
        case "lost":
            return (Event("NodeStopped", "is lost: no heartbeat", "Warning"),)
        case _:
            return ()
