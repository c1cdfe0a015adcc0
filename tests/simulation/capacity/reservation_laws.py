"""The invariants of reservations.

1. A holder starts no later with its reservation than it would without.
2. No capacity is claimed twice: neither for one job and its reservation, nor by two jobs.
3. A booked window starts on time.
4. A project's job does not wait for those that borrow from its reservation.
5. Nothing is booked into a scheduled drain, and that closes the node no earlier than its date.
6. No later job takes the capacity for which a confirmed booking is waiting.
7. A booking is released only after the pool's time without a job.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

from rmctl.resources.intervals import overlap
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.reservation import Reservation
from rmctl.resources.records.allocation import Allocation
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import Released, Reserved, ResourceDeleted, ResourceWritten
from rmctl.store.pauses import PAUSED
from tests.simulation.batch.queue_laws import nomination_of, vcpu_of
from tests.simulation.capacity.reservation_features import HELD, HOLDER, MAX_UNUSED_SECONDS, TEAM
from tests.simulation.jobs.loss_laws import is_protected
from tests.simulation.laws import Grace, Laws
from tests.simulation.promises import LimitPassed, WrongStop

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

REACTION_SECONDS = 12.0
LOSS_REACTION_SECONDS = 3.0
NOTICE_SECONDS = 18.0
"""A window that was booked this long ago, with no fault since, leaves every borrower enough time to stop."""


class ReservationLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._grace = Grace(world, REACTION_SECONDS)
        self._reservations: dict[str, Reservation] = {}
        self._booked_at: dict[str, float] = {}
        self._drain_at: dict[str, float | None] = {}
        self._drain_until: dict[str, float | None] = {}
        self._lost_at: dict[str, float] = {}
        self._used_at: dict[str, float] = {}
        """When each reservation was booked, or last had a job other than a borrower."""
        self._shielded: set[str] = set()
        """The jobs that have been paused, or protected without the API, which refuses that for a borrower."""

    def notified(self, note: object) -> None:
        if isinstance(note, Reserved | Released):
            self._note_use(note.allocation)
        if isinstance(note, Reserved) and note.allocation.owner.kind == "job":
            self._check_waiting_bookings(note.allocation)
        match note:
            case ResourceWritten(resource=Reservation() as reservation):
                self._check_release(reservation)
                self._reservations[reservation.uid] = reservation
            case ResourceWritten(resource=Job() as job) if PAUSED in job.annotations or is_protected(self.world, job):
                self._shielded.add(job.uid)
            case ResourceWritten(resource=Node() as node):
                self._drain_at[node.name] = node.status.drain_at
                self._drain_until[node.name] = node.status.drain_until
                if node.status.phase == "lost":
                    self._lost_at.setdefault(node.name, self.world.scheduler.now)
                else:
                    self._lost_at.pop(node.name, None)
            case ResourceWritten(resource=Drain() as drain) if drain.spec.start_at and drain.status.started:
                self.world.counts["writes of dated drains"] += 1
                if drain.status.started < drain.spec.start_at:
                    self.world.fail(f"{drain.ref} has begun before its date")
            case ResourceDeleted(resource=resource):
                self._reservations.pop(resource.uid, None)
            case Reserved(allocation=claim) if claim.owner.kind == "reservation":
                self._check_maintenance(claim)
                self._booked_at[claim.id] = self.world.scheduler.now
                self.world.counts["bookings"] += 1
            case Reserved(allocation=claim) if claim.tenure is not None:
                self.world.counts[f"allocations {claim.tenure}"] += 1
                if (
                    claim.tenure == "borrowed"
                    and claim.inside
                    and (claim.ends_at or math.inf) > self.world.scheduler.now
                ):
                    self.world.counts["loans of active reservations"] += 1
            case _:
                pass

    def committed(self, notes: Sequence[object]) -> None:
        for node in sorted({note.allocation.node for note in notes if isinstance(note, Reserved)}):
            used = sum(claim.capacity_milli for claim in self._claims_on(node) if claim.owner.kind == "job")
            if used > self.world.capacity_of(node):
                text = f"jobs have claimed {used} of the {self.world.capacity_of(node)} on {node}"
                self.world.fail(LimitPassed(text))

    def check(self) -> None:
        self._grace.observe((*self._delayed_holders(), *self._kept_loans(), *self._double_claims()))
        for problem in self._late_windows() if self.world.seconds_since_fault() > NOTICE_SECONDS else ():
            self.world.fail(problem)

    def leftovers(self, tx: Tx) -> Iterable[str]:
        return (*self._delayed_holders(), *self._kept_loans(), *self._double_claims())

    def _check_maintenance(self, booking: Allocation) -> None:
        drain_at = self._drain_at.get(booking.node)
        if drain_at is None or booking.id in self._booked_at:
            return
        if overlap(drain_at, self._drain_until[booking.node], booking.starts_at, booking.ends_at):
            self.world.fail(f"{booking.owner} was booked into the maintenance of {booking.node}")

    def _note_use(self, claim: Allocation) -> None:
        if claim.owner.kind == "reservation":
            self._used_at.setdefault(claim.uid, self.world.scheduler.now)
        elif claim.inside is not None and claim.tenure != "borrowed":
            self._used_at[claim.inside] = self.world.scheduler.now

    def _check_release(self, reservation: Reservation) -> None:
        before, status = self._reservations.get(reservation.uid), reservation.status
        if before is None or status.phase != "expired" or before.status.phase != "active":
            return
        now = self.world.scheduler.now
        if before.status.end is not None and before.status.end <= now + 0.001:
            return
        self.world.counts["releases of unused bookings"] += 1
        claims = self.world.watcher.allocations.values()
        is_used = any(claim.inside == reservation.uid and claim.tenure != "borrowed" for claim in claims)
        if is_used or now - self._used_at[reservation.uid] < MAX_UNUSED_SECONDS - 1:
            self.world.fail(WrongStop(f"{reservation.ref} was released, although a job has just been using it"))

    def _check_waiting_bookings(self, claim: Allocation) -> None:
        """Judge a job's first claim against each single booking whose node was lost a while ago."""
        job, now = self.world.watcher.jobs.get(claim.uid), self.world.scheduler.now
        if job is None or job.status.ever_ran or job.status.node or claim.inside is not None:
            return
        for reservation in self._reservations.values():
            members = [each for each in self.world.watcher.allocations.values() if each.uid == reservation.uid]
            if len(members) != 1 or reservation.is_held_for(job.ref) or reservation.deleting:
                continue
            waited = min(now - self._lost_at.get(members[0].node, now), self.world.seconds_since_fault())
            if waited < LOSS_REACTION_SECONDS or PAUSED in reservation.annotations:
                continue
            self.world.counts["placements beside waiting bookings"] += 1
            if self._find_room(members[0], without=claim) == [claim.node] and not self._find_room(members[0]):
                self.world.fail(LimitPassed(f"{job.ref} has taken {claim.node}, for which {reservation.ref} waits"))

    def _find_room(self, booking: Allocation, without: Allocation | None = None) -> list[str]:
        start, names = max(booking.starts_at or 0.0, self.world.scheduler.now), []
        for node in self._open_nodes():
            others = [each for each in self._claims_on(node.name) if each != without]
            during = [each for each in others if overlap(None, each.ends_at, start, booking.ends_at)]
            used = sum(each.capacity_milli for each in (booking, *during))
            if used <= node.inventory.capacity_milli and self._drain_at.get(node.name) is None:
                names.append(node.name)
        return names

    def _kept_loans(self) -> Iterator[str]:
        jobs = (job for job in self.world.watcher.jobs.values() if job.project == TEAM.project)
        if not any(job.status.phase == "pending" and PAUSED not in job.annotations for job in jobs):
            return
        for node in self._open_nodes():
            claims = self._claims_on(node.name)
            active = {c.uid for c in claims if c.owner == TEAM and (c.starts_at or 0.0) <= self.world.scheduler.now}
            for claim in claims:
                if claim.inside in active and self._gives_way(claim):
                    yield f"{claim.owner} has kept its loan from {TEAM}, whose job is pending"

    def _claims_on(self, node: str) -> list[Allocation]:
        return [claim for claim in self.world.watcher.allocations.values() if claim.node == node]

    def _open_nodes(self) -> list[SimAgent]:
        watcher = self.world.watcher
        heard = (node for node in self.world.nodes if node.link.open and watcher.is_responsive(node.name))
        return [node for node in heard if node.has_driver("process") and not watcher.drains.is_blocked(node.name)]

    def _has_other_claimants(self) -> bool:
        """Whether a project limit or another entry of the queue may be what is in the way."""
        assert self.world.mix is not None
        jobs = (job for job in self.world.watcher.jobs.values() if job.spec.bundle != HOLDER.name)
        return (
            "projects" in self.world.mix.pool["queue"]
            or any(nomination_of(job) and job.spec.priority >= 0 for job in jobs)
            or any(other.status.queue and other.ref != HELD for other in self._reservations.values())
        )

    def _delayed_holders(self) -> Iterator[str]:
        watcher = self.world.watcher
        for job in () if self._has_other_claimants() else watcher.jobs.values():
            if job.spec.bundle != HOLDER.name or job.status.phase != "pending" or PAUSED in job.annotations:
                continue
            for node in self._open_nodes():
                staying = (c for c in self._claims_on(node.name) if c.owner != HELD and not self._gives_way(c))
                if sum(claim.capacity_milli for claim in staying) + vcpu_of(job) <= node.inventory.capacity_milli:
                    yield f"{job.ref} has been pending, but would start on {node.name} without its reservation"

    def _gives_way(self, claim: Allocation) -> bool:
        job = self.world.watcher.jobs.get(claim.uid)
        return job is not None and job.spec.preemptible and not job.status.migration and job.uid not in self._shielded

    def _double_claims(self) -> Iterator[str]:
        """Once all of the holder's jobs are running, the reservation could be exactly where they are."""
        held = next((each for each in self._reservations.values() if each.ref == HELD), None)
        if held is None or held.status.phase == "expired":
            return
        alive = (process for node in self._open_nodes() for process in node.machine.alive())
        running = sorted(process.facts.node for process in alive if process.command.spec.bundle == HOLDER.name)
        booked = sorted(claim.node for claim in self.world.watcher.allocations.values() if claim.uid == held.uid)
        nearby = (claim.owner for node in running for claim in self._claims_on(node))
        if any(owner.kind == "reservation" and owner != HELD for owner in nearby):
            return
        if len(running) == held.spec.size and booked != running and (booked or not self._has_other_claimants()):
            yield f"{HOLDER} has been running on {running}, but its reservation is on {booked}"

    def _late_windows(self) -> Iterator[str]:
        """Jobs that a reservation has supplied may use it until it ends, and only then begin to stop."""
        now, claims = self.world.scheduler.now, self.world.watcher.allocations
        for node in self._open_nodes():
            for booking in (claim for claim in self._claims_on(node.name) if claim.id in self._booked_at):
                start = booking.starts_at or 0.0
                if not self._booked_at[booking.id] + NOTICE_SECONDS <= start <= now < (booking.ends_at or now + 1):
                    continue
                self.world.counts["checks of windows"] += 1
                running = filter(None, (claims.get(process.facts.id) for process in node.machine.alive()))
                others = [claim for claim in running if claim.inside is None and claim.uid not in self._shielded]
                if sum(claim.capacity_milli for claim in (booking, *others)) > node.inventory.capacity_milli:
                    yield f"{booking.owner} has begun, but {[str(claim.owner) for claim in others]} are on {node.name}"
