"""Builds placement requests and pool policies for reconciles, previews and `why`."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property

from rmctl.controllers.cloud.instance_description import GPU, planned_shape
from rmctl.controllers.cloud.instance_types import is_declared
from rmctl.controllers.cloud.supply import NO_SUPPLY, Supply
from rmctl.controllers.scheduling import stale_ports
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.placement import (
    CONTAINER,
    PROCESS,
    WHOLE,
    Amounts,
    Ask,
    Claim,
    FleetView,
    Forbid,
    PoolPolicy,
    Request,
    Shape,
    TierPolicy,
    capability_labels,
    driver_label,
    permission_label,
)
from rmctl.placement.gang import member_request
from rmctl.placement.request import ANY_VALUE, NO_FORBID, OWNER, SparePreference
from rmctl.placement.wording import NEEDS_DURABLE
from rmctl.resources.counted import counts_of
from rmctl.resources.device_asks import DeviceAsk
from rmctl.resources.instants import earliest, next_after, rfc3339
from rmctl.resources.job_classes import is_finite
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import WHOLE_GPU
from rmctl.resources.kinds.pool import InstanceShape, PoolSpec, Tier
from rmctl.resources.kinds.reservation import Reservation, ReservationSpec, names_as_holder, ref_within
from rmctl.resources.names import NODE_NAME, JobKey, Ref
from rmctl.resources.quantities import milli
from rmctl.resources.records.floating import address_driver
from rmctl.resources.records.images import short_reference
from rmctl.resources.records.links import SPREAD
from rmctl.resources.records.permissions import EDGE
from rmctl.resources.selectors import ANYTHING, Expression, Selector, parse
from rmctl.resources.values import cache_last

MODEL = "gpuModel"
DEVICE_LIMITS = "devices.limits"
KUBERNETES = "binding.kubernetes"
PRICE_TOLERANCE = 1e-6
"""The tolerance for floating-point error in sums of prices."""
SPARES: Mapping[str, SparePreference] = {"preferSpare": "prefer", "avoidSpare": "avoid", "drop": "any"}


@dataclass(frozen=True)
class SiblingSpec:
    """Another job in the same bundle."""

    ref: Ref
    spec: JobSpec
    has_completed: bool = False
    """Whether the job has completed its current spec, and so needs no capacity."""

    @classmethod
    def of(cls, job: Job) -> SiblingSpec:
        has_completed = job.status.phase == "completed" and job.status.run_fingerprint == run_fingerprint(job.spec)
        return cls(job.ref, job.spec, has_completed)

    @cached_property
    def owner(self) -> str:
        return owner_of(self.ref)

    @cached_property
    def entry(self) -> str:
        return self.spec.entry


def owner_of(ref: Ref) -> str:
    """Return the placer's name for a job, in the form PROJECT/BUNDLE.ROLE.JOB."""
    return f"{ref.project}/{ref.name}"


def amounts_of(spec: JobSpec) -> Amounts:
    requirements = spec.requirements
    vcpu, counted = milli(requirements.required_capacity), counts_of(requirements.required_resources or {})
    return Amounts(vcpu, requirements.required_cores, requirements.required_memory_mib, counted)


def request_for(
    ref: Ref,
    spec: JobSpec,
    siblings: Sequence[SiblingSpec],
    fleet: FleetView,
    *,
    ever_ran: bool = False,
    excluded: Mapping[str, str] | None = None,
    second_chance: frozenset[str] = frozenset(),
    now: float | None = None,
    pin: str | None = None,
    waited_in: float | None = None,
    durable: bool | None = None,
    awaited: Collection[str] = (),
) -> Request:
    """Build the job's placement request, given the other jobs in both replicas of its bundle.

    `pin` is the node that holds the job's data. A co-located job may also be pinned to a node. No node fits a job whose
    own data and replica's data are on different nodes, because one of them would be empty. Nor does any fit a job whose
    `node` is not where its data is.

    `durable` keeps a job that is not pinned off interruptible nodes. `awaited` is as for `classify`.

    The first job of a co-located group to be placed requests capacity, ports and labels for the whole group.
    """
    entry = spec.entry
    replica, other_replica = _split_by_role(siblings, spec.role)
    group = [sibling for sibling in replica if spec.is_colocated_with(sibling.spec)] if spec.co_locate_with else []
    first = not any(fleet.nodes_of(sibling.owner) for sibling in group)
    unplaced = [sibling for sibling in group if not sibling.has_completed] if first else []
    amounts = amounts_of(spec)
    group_amounts = amounts
    for sibling in unplaced:
        group_amounts = group_amounts.plus(amounts_of(sibling.spec))
    capabilities = [
        name
        for job_spec in (spec, *(member.spec for member in group))
        for name in job_spec.requirements.required_capabilities
        if name != WHOLE_GPU
    ]
    if spec.data_node is not None and not spec.keeps_own_data:
        pin = spec.data_node
    elif pin is not None and spec.data_node not in (None, pin):
        excluded = {**(excluded or {}), pin: f"its replica's data is on {spec.data_node}"}
        second_chance -= {pin}
    if spec.launch_tier is not None:
        excluded, second_chance = (
            {node.name: "the job needs a new instance" for node in fleet.pool(spec.pool)},
            frozenset(),
        )
    required_nodes = (job_spec.node for job_spec in (spec, *(member.spec for member in group)))
    pin = pin or spec.data_node or next(filter(None, required_nodes), None)
    selector = _selector(spec, *(member.spec for member in group if first))
    if spec.node is not None and spec.node != pin:  # as a selector, it still lets a paused job resume
        selector += (Expression(NODE_NAME, "In", (spec.node,)),)
    durable = bool(durable) and pin is None
    if durable:
        reclaimable = [node.name for node in fleet.pool(spec.pool) if node.interruptible]
        excluded = {**(excluded or {}), **dict.fromkeys(reclaimable, NEEDS_DURABLE)}
        second_chance = second_chance.difference(reclaimable)
    named = _named_bookings(ref, spec, fleet)
    if named:
        others = {node.name for node in fleet.pool(spec.pool)} - {booking.node for booking in named}
        excluded = {
            **(excluded or {}),
            **dict.fromkeys(sorted(others), f"the job needs reservation {spec.reservation}"),
        }
        second_chance -= others
    request = Request(
        owner=owner_of(ref),
        pool=spec.pool,
        bundle=spec.bundle,
        role=spec.role,
        job=spec.job_name,
        amounts=amounts,
        room=group_amounts,
        pin=pin,
        launch_tier=spec.launch_tier,
        durable=durable,
        may_run_elsewhere=pin is None,
        ports=spec.requirements.host_ports,
        group_ports=tuple(port for member in unplaced for port in member.spec.requirements.host_ports),
        labels=capability_labels(tuple(dict.fromkeys(capabilities)))
        | _agent_labels(spec, *(member.spec for member in group)),
        selector=selector,
        excluded=dict(excluded or {}),
        second_chance=second_chance,
        exclusive=exclusive(spec, group),
        together=_owners(ref, spec, spec.co_locate_with),
        separate=_owners(ref, spec, spec.separate_from),
        members=frozenset({sibling.owner for sibling in replica if sibling.entry == entry}),
        spreads_zones=spec.same_az == "off" and not spec.runs_to_completion,
        launches_apart=not (ever_ran or spec.co_locate_with or is_finite(spec, awaited)),
        forbid=_forbid(spec, other_replica, fleet),
        same_zone=spec.same_az,
        peers=frozenset({sibling.owner for sibling in replica}),
        images=frozenset(map(short_reference, spec.images)),
        template=spec.template,
        override_reservation=spec.override_reservation,
        spare=_spare(spec, ever_ran=ever_ran),
        devices=asks_of(spec),
        group_devices=tuple(ask for member in unplaced for ask in asks_of(member.spec)),
        start=now,
        end=None if now is None else estimated_end(spec, now),
        service=spec.node_service,
        may_exceed_limit=pin is not None or not first or (ever_ran and not is_finite(spec, awaited)),
        holders=names_as_holder(ref),
        reservation=named[0].reservation if named else None,
        avoids_cut=spec.ends_if_preempted and not named,
        waited_in=waited_in if spec.states_time_limit else None,
        must_finish=spec.runs_to_completion and not (spec.is_cron and spec.time_limit_seconds is None),
    )
    if fleet.proxy_targets and (stale := stale_ports.exclusions(request, fleet)):
        return replace(request, excluded={**request.excluded, **stale}, second_chance=second_chance.difference(stale))
    return request


def request_of(job: Job, fleet: FleetView, now: float, excluded: Mapping[str, str] | None = None) -> Request:
    """Build a job's request without regard to its siblings."""
    return request_for(
        job.ref,
        job.spec,
        (),
        fleet,
        excluded=excluded,
        now=now,
        pin=job.data_node,
        waited_in=job.status.waited_in_reservation,
        durable=job.status.needs_durable_node,
    )


def requests_of(job: Job, fleet: FleetView, now: float) -> list[Request]:
    """Build a waiting job's request once for each member of its gang."""
    refused = {refusal.node: refusal.reason for refusal in job.status.recent_refusals(now)}
    request = request_of(job, fleet, now, refused)
    members = [member_request(request, number) for number in range(job.spec.gang_size or 1)]
    if job.spec.gang_size is None or not request.separate:
        return members
    owners = frozenset(member.owner for member in members)
    return [replace(member, separate=request.separate | owners) for member in members]


def _split_by_role(siblings: Sequence[SiblingSpec], role: str) -> tuple[list[SiblingSpec], list[SiblingSpec]]:
    same = []
    others = []
    for sibling in siblings:
        if sibling.spec.role == role:
            same.append(sibling)
        else:
            others.append(sibling)
    return same, others


def _named_bookings(ref: Ref, spec: JobSpec, fleet: FleetView) -> list[Claim]:
    if spec.reservation is None:
        return []
    owner = owner_of(ref_within(ref.project, spec.reservation))
    return [booking for booking in fleet.held_for(names_as_holder(ref)) if booking.owner == owner]


def _selector(*group: JobSpec) -> tuple[Expression, ...]:
    return tuple(dict.fromkeys(expression for spec in group for expression in parse(spec.node_selector).expressions))


def reservation_request(resource: Reservation, now: float, excluded: Mapping[str, str] | None = None) -> Request:
    """Build the reservation's placement request. For a gang, the request describes a single member."""
    spec = resource.spec
    start, end = resource.window(now)
    return Request(
        owner=f"{resource.project}/{resource.name}",
        pool=spec.pool,
        bundle=resource.name,
        role="primary",
        job=resource.name,
        amounts=Amounts(spec.amounts.vcpu_milli, spec.amounts.cores, spec.amounts.memory_mib),
        labels=capability_labels(_reservation_capabilities(spec)),
        excluded=dict(excluded or {}),
        exclusive=spec.lease,
        tenant=spec.tenant,
        devices=asks_of_devices(spec.devices),
        lease=spec.lease,
        start=start,
        end=end,
        at_once=start <= now,
        takes_gpu_share=spec.for_project and not spec.lease,
        must_finish=True,
    )


def _reservation_capabilities(spec: ReservationSpec) -> tuple[str, ...]:
    """Return the capabilities that a node must have to host this reservation."""
    if spec.binding == "kubernetes":
        return (KUBERNETES,)
    return (DEVICE_LIMITS,) if spec.devices and not spec.lease else ()


def runner_of(spec: JobSpec) -> str:
    """Return the driver that runs the job."""
    if spec.owner:
        return OWNER
    if spec.image:
        return CONTAINER
    return EDGE if spec.proxy else PROCESS


def _agent_labels(*group: JobSpec) -> dict[str, str]:
    """Return the labels for the drivers and permissions that these jobs need."""
    labels = {driver_label(runner_of(spec)): ANY_VALUE for spec in group}
    labels |= {driver_label(address_driver(spec.floating_ip)): ANY_VALUE for spec in group if spec.floating_ip}
    labels |= {driver_label(SPREAD): ANY_VALUE for spec in group if spec.is_on_spread_network}
    containers = (spec.container for spec in group if spec.container is not None)
    return labels | {permission_label(name): ANY_VALUE for container in containers for name in container.permissions}


def estimated_end(spec: JobSpec, now: float) -> float | None:
    """Return when an instance that is placed now should have ended, or None without a time limit or an end.

    A slow start, such as an image pull, makes the instance end later than this.
    """
    seconds = spec.max_run_seconds
    limit = None if seconds is None else max(now, spec.start_date_time or now) + seconds
    return earliest((limit, next_after(now, [spec.stopped_by])))


def asks_of(spec: JobSpec) -> tuple[Ask, ...]:
    """Return the device requests: the listed devices, then a GPU share, then a whole GPU implied by a capability."""
    requirements = spec.requirements
    asks = list(asks_of_devices(requirements.devices))
    model = requirements.required_gpu_model
    selector = ANYTHING if model is None else Selector((Expression(MODEL, "In", (model,)),))
    if requirements.required_gpu_capacity is not None:
        asks.append(Ask(GPU, 1, milli(requirements.required_gpu_capacity), selector))
    if WHOLE_GPU in requirements.required_capabilities:
        asks.append(Ask(GPU, selector=selector))
    return tuple(asks)


def asks_of_devices(asks: Sequence[DeviceAsk]) -> tuple[Ask, ...]:
    return tuple(Ask(ask.device_class, ask.count or 1, ask.units or WHOLE, ask.selects, ask.topology) for ask in asks)


def exclusive(spec: JobSpec, siblings: Sequence[SiblingSpec]) -> bool:
    """Return True if the co-located group needs a dedicated node, which is the case if any member is exclusive."""
    return spec.exclusive or any(other.spec.exclusive for other in siblings if spec.is_colocated_with(other.spec))


def policy_of(
    pool: PoolSpec, scheduling: Scheduling = DEFAULT_SCHEDULING, *, archived: bool = False, supply: Supply = NO_SUPPLY
) -> PoolPolicy:
    """Return the pool's placement policy. An archived pool is being deleted and accepts no new jobs."""
    return _policy_of(pool, scheduling, archived, supply)


@cache_last
def _policy_of(pool: PoolSpec, scheduling: Scheduling, archived: bool, supply: Supply) -> PoolPolicy:
    tiers = tuple(_tier(tier, scheduling, supply, pool.limits.spend_per_hour) for tier in pool.tiers)
    return scheduling.of(PoolPolicy(tiers=tiers, archived=archived, provisioning=bool(scheduling.clouds)), pool)


def _tier(tier: Tier, scheduling: Scheduling, supply: Supply, budget: float | None) -> TierPolicy:
    elastic = tier.scale_out == "elastic"
    no_access = f"the server has no access to {tier.kind}" if elastic and tier.kind not in scheduling.clouds else ""
    return TierPolicy(
        closed=no_access or supply.obstacle(tier) or "",
        name=tier.name,
        kind=tier.kind,
        packing=tier.packing_strategy,
        states_packing="packing_strategy" in tier.model_fields_set,
        elastic=elastic,
        interruptible=not tier.durable,
        shapes=tuple(
            _affordable(tier, _available(tier, shape, supply), budget, supply) for shape in supply.shapes(tier)
        ),
        zones=supply.zones(tier, tier.launch_locations),
        max_nodes=tier.max_nodes,
        by_price=tier.chooses_cheapest,
        reserved=tier.launch_mode == "reserved",
    )


def _available(tier: Tier, shape: InstanceShape, supply: Supply) -> Shape:
    """Return the planned shape, marked as closed if none of the tier's locations can launch it right now."""
    planned = planned_shape(shape, tier.machine)
    if shape.gpus and not is_declared(tier, shape.instance_type):
        planned = replace(planned, gpu_only=True)
    if places := supply.open_places(tier, shape.instance_type):
        return planned if places == tier.launch_locations else replace(planned, zones=supply.zones(tier, places))
    backoffs = supply.backoffs(tier, shape.instance_type)
    if not backoffs:
        zones = ", ".join(supply.zones(tier, tier.launch_locations))
        where = f"the tier's zones ({zones})" if zones else "the tier's zones"
        return replace(planned, closed=f"{tier.kind} does not offer {shape.instance_type} in {where}")
    first = min(backoffs, key=lambda entry: (entry.place != "", entry.until))
    reason = f": {first.reason}" if first.reason else ""
    until = rfc3339(float(int(first.until)))
    return replace(planned, closed=f"{shape.instance_type} is being avoided until {until}{reason}")


def _affordable(tier: Tier, shape: Shape, budget: float | None, supply: Supply) -> Shape:
    """Return the shape, marked as closed if it might exceed the pool's budget."""
    if shape.closed or budget is None:
        return shape
    if shape.price is None and tier.needs_prices and shape.instance_type not in supply.open_without_price:
        return replace(shape, closed=f"{shape.instance_type} has no price, which spendPerHour needs (set pricePerHour)")
    price = shape.price or 0.0
    spent = supply.spent
    if spent + price <= budget + PRICE_TOLERANCE:
        return shape
    costs = f"{shape.instance_type} costs {price:g} per hour"
    limit = f"the pool is already spending {round(spent, 4):g} of its {budget:g} limit"
    return replace(shape, closed=f"{costs}, and {limit}", budget=round(spent + price, 4))


def _owners(ref: Ref, spec: JobSpec, names: Sequence[str]) -> frozenset[str]:
    """Return the placer's names for these jobs in the same replica, whether or not they exist."""
    return frozenset(f"{ref.project}/{JobKey(spec.bundle, spec.role, name).wire}" for name in names)


def _forbid(spec: JobSpec, others: Sequence[SiblingSpec], fleet: FleetView) -> Forbid:
    """Return the other replica's failure domains that the job must avoid. Only backups carry the rules."""
    if not others:
        return NO_FORBID
    names = fleet.nodes_of_any(other.owner for other in others)
    nodes = [node for name in sorted(names) if (node := fleet.node(name)) is not None]
    flags = spec.forbid if spec.role == "backup" else others[0].spec.forbid
    zoned = nodes if flags.same_az == "forbid" else []
    return Forbid(
        nodes=names if flags.avoids_nodes else frozenset(),
        zones=frozenset(node.zone for node in zoned),
        zone_clouds=frozenset(node.cloud for node in zoned),
        clouds=frozenset(node.cloud for node in nodes if node.cloud) if flags.same_cloud == "forbid" else frozenset(),
        interruptible=flags.both_interruptible == "forbid" and any(_is_reclaimable(job, fleet) for job in others),
    )


def _is_reclaimable(job: SiblingSpec, fleet: FleetView) -> bool:
    """A moving job counts where it is going, or its other replica would follow it to durable capacity.

    An allocation's ID ends in its run generation and attempt.
    """
    claims = fleet.claims_of(job.owner)
    newest = max(claims, key=lambda claim: [(len(part), part) for part in claim.allocation.split(".")], default=None)
    node = None if newest is None else fleet.node(newest.node)
    return node is not None and node.interruptible


def _spare(spec: JobSpec, *, ever_ran: bool) -> SparePreference:
    """Use the bundle's launch rule until the job has run, and the job's failure policy afterwards."""
    if not ever_ran:
        return "avoid" if spec.on_launch == "avoidSpare" else "any"
    return SPARES[spec.requirements.on_runtime_failure]
