"""The jobs and reservations that wait for a place in one pool."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import count
from operator import attrgetter
from typing import NamedTuple

from rmctl.resources.canonical_json import canonical
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.reservation import Reservation

Waiting = Job | Reservation
"""A resource that waits for a place."""


class Turn(NamedTuple):
    """Sorts by priority, then age.

    Reservations that preempt others come first, or else their victims would take the room only to lose it again.
    """

    yields: bool
    rank: int
    since: float
    number: int
    uid: str
    demand: str


class WaitingLine:
    """Stays sorted, since each gain of capacity asks for its head."""

    def __init__(self) -> None:
        self.turns: list[Turn] = []
        self.job_count = 0
        self._by_uid: dict[str, tuple[Turn, Waiting]] = {}
        self._numbers = count()

    def __len__(self) -> int:
        return len(self.turns)

    def __iter__(self) -> Iterator[Waiting]:
        return (self._by_uid[turn.uid][1] for turn in self.turns)

    def find(self, uid: str) -> Waiting | None:
        known = self._by_uid.get(uid)
        return None if known is None else known[1]

    def find_oldest(self) -> Waiting | None:
        return self.find(min(self.turns, key=attrgetter("since")).uid) if self.turns else None

    def put(self, one: Waiting) -> None:
        self.drop(one.uid)
        yields, rank = (True, -one.spec.priority) if isinstance(one, Job) else (not one.spec.preempts, 0)
        turn = Turn(
            yields, rank, one.status.waiting_since or one.created_at, next(self._numbers), one.uid, demand_of(one)
        )
        insort(self.turns, turn)
        self._by_uid[one.uid] = turn, one
        self.job_count += isinstance(one, Job)

    def drop(self, uid: str) -> None:
        if uid in self._by_uid:
            turn, one = self._by_uid.pop(uid)
            del self.turns[bisect_left(self.turns, turn)]
            self.job_count -= isinstance(one, Job)


def demand_of(one: Waiting) -> str:
    """Equal for jobs that probably fit on the same nodes."""
    if not isinstance(one, Job):
        return one.uid
    spec = one.spec
    return canonical([one.project, one.document.get("requirements"), spec.image is None, spec.node, spec.exclusive])
