"""Applies a pool's `queue` to one job or reservation: its project's limits, and the nominations ahead of it."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from rmctl.controllers.scheduling.charges import Charges
from rmctl.controllers.scheduling.queue_messages import format_amount
from rmctl.placement import Amounts, Claim, FleetView, PoolPolicy, Request
from rmctl.placement.claims import ReservationShare
from rmctl.placement.nomination import StartForecast, fits_when_empty, forecast
from rmctl.placement.usage import Demand, Exempt, demand_of_claim
from rmctl.resources.counted import counts_of
from rmctl.resources.intervals import Hold, peak
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_fields.preemption import PREEMPTIBLE_PRIORITY
from rmctl.resources.kinds.pool_queue import NominatedNode, Nomination, QueuePolicy, QueueStatus
from rmctl.resources.kinds.reservation import is_holder
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.quantities import milli

MAX_NOMINATIONS = 8
"""How many nominations may hold nodes in a pool. Each project may have as many again that hold only its limits."""

MAX_SURPLUS_SECONDS = 60.0
"""How much longer than necessary a nomination may say that it needs its capacity."""


class Contender(NamedTuple):
    """A job or reservation that competes for a pool's capacity."""

    uid: str
    ref: Ref
    priority: int
    family: Hashable
    """Equal for interchangeable jobs, of which only one is nominated at a time."""
    nomination: Nomination | None = None
    is_exempt: bool = False
    """Whether its project's limits do not apply to it."""
    user: str | None = None
    """The owner of a personal project's job."""
    is_charged_whole: bool = False
    holder: str | None = None
    """For a reservation, the jobs that may use it."""
    booked_from: float | None = None
    """For a confirmed booking that needs other capacity, its start. It precedes all jobs, with a fixed window."""

    def competes_with(self, other: Contender) -> bool:
        """A reservation and its holder want the same capacity for the same work."""
        if self.holder is None and other.holder is None:
            return self.uid != other.uid
        return self.uid != other.uid and not (is_holder(self.ref, other.holder) or is_holder(other.ref, self.holder))

    @property
    def precedence(self) -> tuple[float, float, str]:
        """A total order on nominations, so that no two of them wait for each other. Shares do not affect it."""
        if self.booked_from is not None:
            return -math.inf, self.booked_from, self.uid
        return -self.priority, math.inf if self.nomination is None else self.nomination.since, ""

    @property
    def nodes(self) -> tuple[str, ...]:
        return () if self.nomination is None else tuple(held.node for held in self.nomination.nodes)

    @property
    def victims(self) -> Mapping[str, str]:
        return (self.nomination and self.nomination.victims) or {}

    def name_of(self, job: Ref, user: str | None) -> str:
        """Name another job in this contender's messages. Members see each other's jobs, but other projects do not."""
        if job.project == self.ref.project:
            return job_display_name(job.name)
        return f"{job_display_name(job.name)} of {user}" if user and self.user else "a job in another project"

    def claims(self, now: float) -> Iterator[Claim]:
        """Yield the nomination's claims. They have their own owner, so that the job does not appear to be placed."""
        start, end = self.window(now)
        for number, held in enumerate(() if self.nomination is None else self.nomination.nodes):
            yield Claim(
                f"nomination/{self.uid}/{number}",
                held.node,
                f"{self.ref.project}/{self.ref.name} (queued)",
                Amounts(held.vcpu_milli, held.cores, held.memory_mib, counts_of(held.resources or {})),
                held.ports,
                held.exclusive,
                devices=tuple(held.devices.items()),
                start=start,
                end=end,
                nominated=True,
            )

    def window(self, now: float) -> tuple[float | None, float | None]:
        """Return when the nomination holds its capacity: indefinitely, if a job's start is unknown or past."""
        nomination = self.nomination
        if nomination is None or nomination.start is None or (nomination.start <= now and self.booked_from is None):
            return None, None
        return nomination.start, None if nomination.seconds is None else nomination.start + nomination.seconds


class TooLarge(NamedTuple):
    """The request alone exceeds a limit of its project, so waiting will not help."""

    message: str
    resource: str


@dataclass(frozen=True)
class Turn:
    """A contender's standing in its pool's queue at the time `now`."""

    policy: QueuePolicy
    contender: Contender
    ahead: tuple[Contender, ...]
    """The nominees that take precedence."""
    now: float
    is_next: bool = True
    """False while an entry ahead is waiting for an offer, and therefore has the first right to a nomination."""
    nominees: tuple[Contender, ...] = ()
    preemptible: Mapping[str, Job] = field(default_factory=dict)
    """The pool's preemptible jobs that hold capacity, by their name in the fleet view. Shared, like that view."""

    @classmethod
    def among(
        cls,
        nominees: tuple[Contender, ...],
        contender: Contender,
        policy: QueuePolicy,
        now: float,
        *,
        is_next: bool = True,
        preemptible: Mapping[str, Job] | None = None,
    ) -> Turn:
        others = (nominee for nominee in nominees if policy.backfill and nominee.competes_with(contender))
        ahead = tuple(nominee for nominee in others if nominee.precedence < contender.precedence)
        return cls(policy, contender, ahead, now, is_next, nominees, preemptible or {})

    @property
    def project(self) -> str:
        return self.contender.ref.project

    @property
    def limits(self) -> dict[str, float]:
        return {} if self.contender.is_exempt else self.policy.limits_of(self.project)

    @property
    def exempt(self) -> Exempt | None:
        """Tells which jobs do not count against their project's limits."""
        jobs = self.preemptible
        return (lambda owner: owner in jobs and is_exempt(jobs[owner].spec, self.policy)) if jobs else None

    def charges(self, fleet: FleetView) -> Charges:
        def exceeds(request: Request, demand: Demand) -> bool:
            return self.exceeded_limit(request, demand, fleet) is not None

        return Charges(fleet, self.contender.is_charged_whole, self.limits, self.exempt, exceeds)

    def beyond_limit(self, requests: Sequence[Request], fleet: FleetView) -> str | None:
        """Return a resource whose limit an exempt contender would exceed if all of its project's jobs counted."""
        counting_all = replace(self, contender=self.contender._replace(is_exempt=False), preemptible={})
        return counting_all.exceeded_limit(requests[0], counting_all.charges(fleet).expected(requests), fleet)

    def held_claims(self) -> list[Claim]:
        """Return the claims to add to the fleet view while placing the contender."""
        return [claim for nominee in self.ahead for claim in nominee.claims(self.now)]

    def check(
        self,
        requests: Sequence[Request],
        fleet: FleetView,
        policy: PoolPolicy,
        *,
        fits: bool,
        inside: ReservationShare | None = None,
        charge: Demand | None = None,
        replaced: Demand | None = None,
        preempt: Callable[[], StartForecast | None] = lambda: None,
    ) -> QueueStatus | TooLarge | None:
        """Decide whether the contender is queued, given whether the placer found capacity for its requests.

        Returns None if the placer's result stands: the contender starts, or would not fit even in an empty pool.
        `fleet` must not contain `held_claims`. `charge` is what the capacity that was found would cost. See
        `exceeded_limit` for `inside` and `replaced`.
        """
        charges = self.charges(fleet)
        demand = charges.expected(requests) if charge is None else charge
        resource = self.exceeded_limit(requests[0], demand, fleet, inside=inside, replaced=replaced)
        if resource is None and fits:
            return None
        if charge is not None and charges.is_whole:  # a later placement may cost less
            demand = charges.expected(requests, charge)
        if resource is not None and (too_large := self.find_too_large(demand, charges.explain(requests[0]))):
            return too_large
        if not fits and not fits_when_empty(requests, fleet, policy):
            return None

        def find_capacity() -> StartForecast | None:
            with fleet.with_claims(self.held_claims()):
                return preempt() or self._forecast(requests, fleet, policy)

        nomination = self.nominate(requests, demand, fleet, None if resource else find_capacity)
        return QueueStatus(limit=resource, nomination=nomination)

    def _forecast(self, requests: Sequence[Request], fleet: FleetView, policy: PoolPolicy) -> StartForecast | None:
        """A job does not wait for its own reservation to end. It cannot combine two of them, though."""
        own = fleet.held_for(requests[0].holders)
        with fleet.without([booking.allocation for booking in own if booking.reservation == own[0].reservation]):
            return forecast(requests, fleet, policy, self._preferred_nodes())

    def _preferred_nodes(self) -> tuple[str, ...]:
        """A reservation and its holder wait for the same nodes. If they disagree, the reservation follows."""
        contender = self.contender
        partners = (each for each in self.nominees if each.uid != contender.uid and not each.competes_with(contender))
        shared = tuple(node for partner in partners for node in partner.nodes)
        if contender.holder is None:
            return contender.nodes or shared
        return contender.nodes if set(shared) <= set(contender.nodes) else shared

    def exceeded_limit(
        self,
        request: Request,
        demand: Demand,
        fleet: FleetView,
        *,
        inside: ReservationShare | None = None,
        replaced: Demand | None = None,
        window: tuple[float, float | None] | None = None,
    ) -> str | None:
        """Return a resource whose limit the project would exceed by holding `demand` during the request's window.

        `inside` is the reservation that supplies the capacity. `replaced` is what the contender gives up in
        exchange, and `fleet` must already exclude it. A change that needs no more than that is always allowed.
        `window` replaces the request's start and end.
        """
        start, end = window or (self.now if request.at_once else request.start, request.end)
        reservation = None if inside is None else inside.reservation
        if inside is not None and not inside.adopted:  # to stay longer, the job has to pass this check again
            end = inside.end
        for resource, limit in self.limits.items():
            if demand[resource] <= (replaced or Demand())[resource]:
                continue
            holds = fleet.usage(request.pool).holds(self.project, resource, self.now, start=start, exempt=self.exempt)
            holds += self._nominated_holds(resource)
            own = Hold(demand[resource], start, end, reservation, inside is not None)
            if peak([*holds, own], start, end) > max(milli(limit), peak(holds, start, end)):
                return resource
        return None

    def has_vacancy(self, *, at_limit: bool) -> bool:
        """Return True if backfill has a nomination to spare for the contender. Confirmed bookings have their own."""
        if self.contender.booked_from is not None:
            rivals = list(self.ahead)
        elif at_limit:
            rivals = [nominee for nominee in self.ahead if not nominee.nodes and nominee.ref.project == self.project]
        else:
            rivals = [nominee for nominee in self.ahead if nominee.nodes and nominee.booked_from is None]
        is_represented = self.contender.nomination is None and any(
            nominee.family == self.contender.family and not nominee.victims for nominee in self.ahead
        )
        return self.policy.backfill and len(rivals) < MAX_NOMINATIONS and not is_represented

    def _nominated_holds(self, resource: str) -> Iterator[Hold]:
        for nominee in self.ahead:
            if nominee.nomination is not None and nominee.ref.project == self.project and not nominee.is_exempt:
                yield Hold(milli(nominee.nomination.amounts.get(resource, 0.0)), *nominee.window(self.now))

    def find_too_large(self, demand: Demand, explanation: str = "") -> TooLarge | None:
        for resource, limit in self.limits.items():
            if demand[resource] > milli(limit):
                needed, allowed = format_amount(resource, demand[resource] / 1000), format_amount(resource, limit)
                message = f"it needs {needed}, but project {self.project} is limited to {allowed}{explanation}"
                return TooLarge(message, resource)
        return None

    def nominate(
        self,
        requests: Sequence[Request],
        demand: Demand,
        fleet: FleetView,
        find: Callable[[], StartForecast | None] | None,
    ) -> Nomination | None:
        """Make or refresh the nomination, for the capacity that `find` returns.

        At a limit, pass None: the nomination then keeps the project's later jobs from using up the limit.
        """
        current, start, end = self.contender.nomination, requests[0].start or self.now, requests[0].end
        if not requests[0].at_once or not (current or self.is_next) or not self.has_vacancy(at_limit=find is None):
            return None
        latest = max((nominee.precedence[1] for nominee in self.ahead if nominee.booked_from is None), default=0.0)
        since = round(max(self.now, latest + 0.001), 3) if current is None else current.since
        amounts = {resource: amount / 1000 for resource, amount in sorted(demand.items()) if amount}
        seconds = None if end is None else self._steady_seconds(round(end - start, 3))
        if find is None:
            within_limits = self._find_start_within_limits(requests[0], demand, seconds, fleet)
            return Nomination(since=since, amounts=amounts, start=_rounded_up(within_limits), seconds=seconds)
        if (expected := find()) is None:
            return None
        return Nomination(
            since=since,
            amounts=amounts,
            nodes=tuple(map(nominated_node, expected.claims)),
            start=_rounded_up(expected.start),
            seconds=seconds,
            victims=None if expected.victims is None else dict(expected.victims),
        )

    def _steady_seconds(self, seconds: float) -> float:
        """The time until an `endDateTime` keeps shrinking, and every change to a nomination causes more reconciles."""
        current = self.contender.nomination
        if current is None or current.seconds is None:
            return seconds
        tolerance = min(self.now - current.since + 1.0, MAX_SURPLUS_SECONDS)
        return current.seconds if 0 <= current.seconds - seconds < tolerance else seconds

    def _find_start_within_limits(
        self, request: Request, demand: Demand, seconds: float | None, fleet: FleetView
    ) -> float | None:
        """Return when enough of the project's jobs are expected to have ended.

        Returns None if that depends on a job without a time limit, or while a job is overdue and may end at any moment.
        """
        ends = fleet.usage(request.pool).job_ends(self.project)
        if not ends or ends[0] <= self.now:
            return None

        def is_within_limits(start: float) -> bool:
            end = None if seconds is None else start + seconds
            return self.exceeded_limit(request, demand, fleet, window=(start, end)) is None

        index = bisect_left(ends, True, key=is_within_limits)
        return ends[index] if index < len(ends) else None


def is_exempt(spec: JobSpec, policy: QueuePolicy) -> bool:
    """Return True if project limits do not apply to the job, because any job of default priority can preempt it."""
    return policy.backfill and spec.preemptible and spec.priority <= PREEMPTIBLE_PRIORITY


def queues_every_attempt(spec: JobSpec, turn: Turn | None) -> bool:
    """Return True if no attempt of the job inherits capacity or age, which would get around `maxTimeSeconds`."""
    return spec.owner is not None and turn is not None and turn.policy.max_time_seconds is not None


def family_of(project: str, spec: JobSpec) -> Hashable:
    return (
        project,
        spec.requirements,
        spec.node,
        spec.node_selector,
        spec.exclusive,
        spec.image is None,
        spec.max_run_seconds,
        spec.stopped_by,
        spec.gang_size,
        spec.reservation,
    )


def total_demand(claims: Iterable[Claim], fleet: FleetView) -> Demand:
    return sum((demand_of_claim(claim, fleet.node(claim.node)) for claim in claims), Demand())


def _rounded_up(instant: float | None) -> float | None:
    """Round to the precision of a stored time, without moving a start before the end that it follows."""
    return None if instant is None else math.ceil(round(instant * 1000, 3)) / 1000


def nominated_node(claim: Claim) -> NominatedNode:
    return NominatedNode(
        node=claim.node,
        vcpu_milli=claim.amounts.capacity_milli,
        cores=claim.amounts.cores,
        memory_mib=claim.amounts.memory_mib,
        resources=dict(claim.amounts.counted) or None,
        devices=dict(claim.devices),
        ports=claim.ports,
        exclusive=claim.exclusive,
    )
