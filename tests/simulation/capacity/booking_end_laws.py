"""A booking never ends for good a job that was pulled into it.

A job is pulled in if it does not name the booking, cannot finish in it, and either belongs to another project or has
been waiting while another job was using the booking.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.kinds.job import Job
from rmctl.resources.records.allocation import Allocation
from rmctl.store.notifications import Reserved, ResourceWritten
from tests.simulation.capacity.booking_end_features import SEMINAR
from tests.simulation.laws import Laws
from tests.simulation.promises import WrongStop

if TYPE_CHECKING:
    from tests.simulation.world import World


class BookingEndLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._waited: set[str] = set()
        """The UIDs of the jobs that were turned away while the booking was in use."""
        self._pulled_in: dict[str, str] = {}
        """The latest instance of each job that was pulled in, by the job's UID."""

    def notified(self, note: object) -> None:
        match note:
            case Reserved(allocation=claim) if claim.owner.kind == "job":
                self._record_entry(claim)
            case ResourceWritten(resource=Job() as job):
                if job.status.queue is not None and self._is_booking_in_use():
                    self._waited.add(job.uid)
                self._check_end(job)
            case _:
                pass

    def _list_bookings(self) -> list[Allocation]:
        return [claim for claim in self.world.watcher.allocations.values() if claim.owner == SEMINAR]

    def _is_booking_in_use(self) -> bool:
        bookings = {booking.uid for booking in self._list_bookings()}
        claims = (claim for claim in self.world.watcher.allocations.values() if claim.inside in bookings)
        return any(claim.owner.project == SEMINAR.project and claim.tenure != "borrowed" for claim in claims)

    def _record_entry(self, claim: Allocation) -> None:
        self._pulled_in.pop(claim.uid, None)
        job = self.world.watcher.jobs.get(claim.uid)
        booking = next((each for each in self._list_bookings() if each.uid == claim.inside), None)
        if job is None or booking is None or booking.ends_at is None or job.spec.time_limit_seconds is None:
            return
        has_chosen_it = job.spec.reservation is not None or (
            job.project == SEMINAR.project and job.uid not in self._waited
        )
        if not has_chosen_it and self.world.scheduler.now + job.spec.time_limit_seconds > booking.ends_at:
            self.world.counts["late entries into bookings"] += 1
            self._pulled_in[job.uid] = claim.instance

    def _check_end(self, job: Job) -> None:
        last = job.status.last_exit
        if job.uid not in self._pulled_in or job.status.verdict is None or last is None or last.cause != "preempted":
            return
        processes = (process for node in self.world.nodes for process in node.machine.alive())
        if any(process.facts.id == self._pulled_in[job.uid] for process in processes):
            self.world.fail(WrongStop(f"{job.ref} was pulled into {SEMINAR}, whose end has stopped it for good"))
