"""A job's request to the placer, and the claim and event that follow from the answer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from rmctl.controllers import placement_requests
from rmctl.controllers.instance_description import GPU
from rmctl.controllers.kinds.job import messages
from rmctl.controllers.kinds.job.decision import DecisionBuilder
from rmctl.controllers.kinds.job.recovery import known_refusals
from rmctl.controllers.kinds.job.view import JobView
from rmctl.controllers.messages import counted, refused_start
from rmctl.placement import FleetView, Placed, Request
from rmctl.resources.devices import Booking
from rmctl.resources.kinds.job import Job, JobStatus, Refusal, TakenFrom
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event

RECORDED_FIELDS = {"excluded_node", "excluded_cause", "excluded_reason", "ever_ran", "refusals", "launches"}
"""The status fields that are recorded with a scheduling decision, so that it can be replayed."""
REFUSED_RETRY_SECONDS = 300.0
"""A node without the job's program is tried again after this long, if no other node has a place."""


def placement_request(
    job: Job,
    status: JobStatus,
    view: JobView,
    fleet: FleetView,
    lost_races: Mapping[str, str] | None = None,
    *,
    now: float | None = None,
) -> Request:
    """`fleet` is the view less the claims that this job would release.

    `lost_races` are nodes whose capacity another job took during this reconcile, with the reason.
    """
    avoided = (
        {} if status.excluded_node is None else {status.excluded_node: status.excluded_reason or messages.RECOVERING}
    )
    lost = dict(lost_races or {})
    refusals = status.refusals if now is None else known_refusals(status, now)
    refused = {refusal.node: refused_start(refusal.reason) for refusal in refusals}
    return placement_requests.request_for(
        job.ref,
        job.spec,
        [sibling.mate for sibling in view.siblings],
        fleet,
        ever_ran=status.ever_ran,
        excluded={**dict.fromkeys(view.unheard, messages.UNHEARD), **refused, **avoided, **lost},
        second_chance=_second_chances(status, view, refusals, now) - lost.keys(),
        now=now,
        pin=status.data_node or _data_of_group(job, view),
    )


def _second_chances(status: JobStatus, view: JobView, refusals: Sequence[Refusal], now: float | None) -> frozenset[str]:
    """The excluded nodes that are used after all if no other node fits.

    The node on which the job has failed comes first. So does an instance that was launched for the job and refused it
    for a transient reason, since the next one would be no different.
    """
    avoided = frozenset(() if status.excluded_node is None else (status.excluded_node,))
    refused = {refusal.node for refusal in refusals}
    again = avoided if status.excluded_cause == "failed" else frozenset()
    if status.plans or not again:
        again |= view.unheard - refused
    if now is not None and status.plans:
        # More retries would keep a cloud instance from ever becoming idle.
        retriable = (refusal for refusal in refusals if not (refusal.machine_image and refusal.repeated))
        again |= {refusal.node for refusal in retriable if now - refusal.at >= REFUSED_RETRY_SECONDS}
    if status.excluded_cause == "refused":
        again |= (avoided & {launch.node for launch in status.launches}) - refused
    return again


def _data_of_group(job: Job, view: JobView) -> str | None:
    """The node with the volumes of a job that must be on the same node."""
    group = (one for one in view.siblings if one.mate.spec.role == job.spec.role)
    named = (one.data_node for one in group if one.mate.spec.job_name in job.spec.co_locate_with)
    return next((node for node in named if node is not None), None)


def placement_event(answer: Placed, payload: Mapping[str, object]) -> Event:
    nodes = payload["nodes"]
    assert isinstance(nodes, int)
    reservation = "" if answer.inside is None else f", in its reservation {answer.inside.name}"
    among = ", a new machine" if payload["outcome"] == "provision" else f" of {counted(nodes, 'node')}"
    message = f"{answer.node}{among}, tier {answer.tier}{reservation}"
    return Event("PlacementDecision", message, payload=payload)


def gpu_index(answer: Placed) -> int | None:
    """The position of the first GPU among those of its node."""
    return next((atom.position for atom in answer.devices if atom.kind == GPU), None)


def reservation_of(answer: Placed) -> TakenFrom | None:
    inside = answer.inside
    return None if inside is None else TakenFrom(name=inside.name, uid=inside.reservation, until=inside.end)


def claim_for(builder: DecisionBuilder, answer: Placed, instance: str) -> Allocation:
    job, spec, inside = builder.job, builder.job.spec, answer.inside
    amounts = placement_requests.amounts_of(spec)
    return Allocation(
        id=instance,
        uid=job.uid,
        owner=job.ref,
        instance=instance,
        pool=spec.pool,
        node=answer.node,
        capacity_milli=amounts.capacity_milli,
        cores=amounts.cores,
        memory_mib=amounts.memory_mib,
        ports=spec.requirements.host_ports,
        exclusive=placement_requests.exclusive(spec, [sibling.mate for sibling in builder.view.siblings]),
        devices=tuple(Booking(atom.id, atom.units) for atom in answer.devices),
        starts_at=builder.now if answer.devices or inside else None,
        ends_at=None if inside is None else inside.end,
        inside=None if inside is None else inside.reservation,
        tenant=None if inside is None else inside.tenant,
        service=spec.node_service,
    )
