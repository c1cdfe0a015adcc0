"""Chooses the preemptible jobs that a queued job evicts, or a running job that has to move or be updated.

1. The queued job's nomination holds the capacity that it will get, and lists the victims, which it enqueues.
2. Each victim finds itself in the nomination, asks `may_preempt` again, and stops.
3. The nomination keeps everything else, including the victims, off the capacity until the job starts.

The job plans anew in every reconcile. Victims that are already leaving cost nothing, so they are chosen again.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from rmctl.controllers.runtime.pausing import was_paused
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.schedule import Ask, Granted, NoFit, Trial, schedule
from rmctl.controllers.scheduling.turn import Turn, total_demand
from rmctl.controllers.workloads.disruption.policy import may_preempt
from rmctl.placement import Claim, FleetView, Request, claim_for
from rmctl.placement.filters import may_host_with_devices
from rmctl.placement.loans import find_booking
from rmctl.placement.nomination import StartForecast, with_its_group, without_claims
from rmctl.placement.rebooking import preempt
from rmctl.placement.usage import demand_of
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.pool_queue import Nomination

FIRST_TRY = 32


class Victim(NamedTuple):
    """What is preempted as one: a job, a whole gang, or a slot of an array."""

    job: Job
    claims: tuple[Claim, ...]
    is_leaving: bool


def plan_preemption(
    requests: Sequence[Request], fleet: FleetView, provisioner: Provisioner, turn: Turn
) -> StartForecast | None:
    """Return the capacity that the requests get by evicting few jobs, or None if evicting all would not be enough.

    `fleet` must contain the claims of the nominations ahead. The search spares victims in a given order. It runs once
    sparing the oldest and once sparing the smallest, and the result with fewer new victims wins.
    """
    candidates = list_victims(fleet, turn, turn.contender.priority, requests[0].together)
    by_age = _on_suitable_nodes(candidates, requests, fleet)
    if not by_age:
        return None
    contested = dict.fromkeys(_contested_nodes(requests[0], fleet, turn), "a job ahead would take what is freed there")
    requests = [
        replace(with_its_group(request), excluded={**request.excluded, **contested}, holders=request.holders)
        for request in requests
    ]
    asks = [Ask(request, f"forecast/{number}") for number, request in enumerate(requests)]
    provisioner, needed = provisioner.without_launches("it is preempting other jobs"), demand_of(requests)

    def size(victim: Victim) -> tuple[bool, float]:
        held = total_demand(victim.claims, fleet)
        share = sum(min(held[resource] / amount, 1) for resource, amount in needed.items())
        return victim.is_leaving, share / len(victim.claims)

    def fits(view: FleetView) -> bool:
        return isinstance(schedule(asks, view, provisioner), Granted)

    victims = _search(fits, fleet, by_age, turn.now)
    if _cost(victims) > 1 and (by_size := sorted(by_age, key=size)) != by_age:
        victims = min(victims, _search(fits, fleet, by_size, turn.now), key=_cost)
    if not victims:
        return None
    jobs = {claim.allocation: turn.preemptible[claim.owner] for victim in victims for claim in victim.claims}
    names = {allocation: turn.contender.name_of(job.ref, job.spec.owner) for allocation, job in jobs.items()}
    with fleet.without(names):
        result = schedule(asks, fleet, provisioner)
    if not isinstance(result, Granted):
        return None
    claims = (claim_for(request, placed.node, "", placed.devices) for request, _, placed, _ in result.assignments)
    return StartForecast(None, tuple(claims), names)


def nominate_bypassing(
    requests: Sequence[Request], fleet: FleetView, provisioner: Provisioner, turn: Turn | None
) -> Nomination | None:
    """Return the nomination with which a job that fits nowhere gets a node by preemption, or None.

    This is for moves, updates and restarts, which bypass the queue's order and backfill. They only respect the capacity
    that other jobs are freeing by preemption.
    """
    if turn is None or not turn.preemptible:
        return None
    turn = replace(turn, ahead=tuple(nominee for nominee in turn.ahead if nominee.victims), is_next=True)

    def find_victims() -> StartForecast | None:
        with fleet.with_claims(turn.held_claims()):
            return plan_preemption(requests, fleet, provisioner, turn)

    return turn.nominate(requests, turn.charges(fleet).expected(requests), fleet, find_victims)


def schedule_preempting(
    trial: Trial, asks: Sequence[Ask], provisioner: Provisioner, turn: Turn | None, *, seed: int | None = None
) -> Granted | NoFit:
    """Schedule one job of a trial as `nominate_bypassing` would, and leave its victims out of the rest of the trial."""
    result = trial.schedule(asks, provisioner, seed=seed)
    if isinstance(result, Granted) or turn is None:
        return result
    alone = replace(turn, ahead=())  # the trial holds the claims of the jobs ahead
    nomination = nominate_bypassing([ask.request for ask in asks], trial.fleet, provisioner, alone)
    if nomination is None:
        return result
    trial.preempt(nomination.victims or ())
    return trial.schedule(asks, provisioner, seed=seed)


def became_victim(before: Job, job: Job) -> bool:
    """Return True if a write has exposed a running job to more preemptors, as the end of its protection does."""
    if job.status.preemption is None or before.status.phase != "running":
        return False
    priority = job.spec.priority + 1
    was_exposed = before.status.preemption is not None and _gives_way(before, priority)
    return _gives_way(job, priority) and not was_exposed


def _gives_way(job: Job, priority: int) -> bool:
    return may_preempt(job, priority) and not was_paused(job)


def list_victims(fleet: FleetView, turn: Turn, priority: int, spared: frozenset[str]) -> list[Victim]:
    """Return what gives way to this priority, in the order in which to spare it. `spared` names jobs to leave out."""
    return sorted(_candidates(fleet, turn, priority, spared), key=_seniority)


def _candidates(fleet: FleetView, turn: Turn, priority: int, spared: frozenset[str]) -> Iterator[Victim]:
    entries: dict[object, dict[str, Job]] = {}
    for owner, job in turn.preemptible.items():
        is_member = job.spec.gang_size is not None
        entries.setdefault((job.owner, job.spec.role, job.spec.entry) if is_member else owner, {})[owner] = job
    chosen = {allocation for nominee in turn.nominees for allocation in nominee.victims}
    for jobs in entries.values():
        if not spared.isdisjoint(jobs):
            continue
        if not all(_gives_way(job, priority) for job in jobs.values()):
            continue
        job, claims = next(iter(jobs.values())), [claim for owner in jobs for claim in fleet.claims_of(owner)]
        is_stopping = job.status.phase == "stopping"
        for unit in [(claim,) for claim in claims] if job.spec.tasks else [tuple(claims)]:
            if unit and not any(claim.inside and _is_shielded(claim, fleet, turn.now) for claim in unit):
                is_displaced = any(
                    claim.borrowed and claim.inside and not claim.overlaps(turn.now, None) for claim in unit
                )
                yield Victim(job, unit, is_stopping or is_displaced or unit[0].allocation in chosen)


def _is_shielded(claim: Claim, fleet: FleetView, now: float) -> bool:
    """A reservation does not shield the jobs that have started ahead of it, or those that it is displacing."""
    booking = find_booking(fleet.node(claim.node), claim.reservation)
    return not claim.borrowed and (booking is None or (booking.start or now) <= now)


def _on_suitable_nodes(victims: Sequence[Victim], requests: Sequence[Request], fleet: FleetView) -> list[Victim]:
    """Leave out the victims on nodes that could not host a request even without any of them."""
    leaving = {claim.allocation for victim in victims for claim in victim.claims}
    leaving.update(booking.allocation for booking in fleet.held_for(requests[0].holders))
    nodes = filter(None, map(fleet.node, {claim.node for victim in victims for claim in victim.claims}))
    emptied = (without_claims(node, leaving) for node in nodes)
    suitable = {node.name for node in emptied if any(may_host_with_devices(request, node) for request in requests)}
    return [victim for victim in victims if any(claim.node in suitable for claim in victim.claims)]


def _search(fits: Callable[[FleetView], bool], fleet: FleetView, order: Sequence[Victim], now: float) -> list[Victim]:
    """Spare the earliest victims in `order`. The last few are tried first, which is faster and has the same result."""
    for tail in [order[-FIRST_TRY:], order] if len(order) > FIRST_TRY else [order]:
        groups = {str(index): [claim.allocation for claim in victim.claims] for index, victim in enumerate(tail)}
        if (found := preempt(fits, fleet, groups, (), now)) is not None:
            return [tail[int(index)] for index in found.victims]
    return []


def _contested_nodes(request: Request, fleet: FleetView, turn: Turn) -> Iterator[str]:
    """Yield the nodes on which a nomination ahead would move to the victims' devices, or to an earlier start."""
    for held in (claim for nominee in turn.ahead if not nominee.victims for claim in nominee.claims(turn.now)):
        node = fleet.node(held.node)
        jobs = [claim for claim in node.claims.values() if not claim.nominated] if node and request.devices else []
        if held.start is not None or any(dict(claim.devices).keys() & dict(held.devices) for claim in jobs):
            yield held.node


def _seniority(victim: Victim) -> tuple[object, ...]:
    """Sort the victims to spare first: those of higher priority, and then those that would lose the most work."""
    job, allocation = victim.job, victim.claims[0].allocation
    started = job.status.waiting_since if job.spec.tasks else job.status.started_at
    return victim.is_leaving, -job.spec.priority, started or math.inf, job.created_at, len(allocation), allocation


def _cost(victims: Sequence[Victim]) -> int:
    return sum(len(victim.claims) for victim in victims if not victim.is_leaving)
