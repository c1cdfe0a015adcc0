"""Wakes waiting jobs when a pool gains capacity, and pools and nodes when their figures change."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Container

from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.fleet.waiting_line import Turn, WaitingLine
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment

MOST_WOKEN = 64
"""A gain of capacity wakes all jobs of a line up to this length, and so many at a time in a wide round."""
FEW_WOKEN = 4
"""A narrow round wakes so many at a time."""
WIDE_SECONDS = 1.0
"""A pool has a wide round at most this often, and one after its last narrow round."""
MOST_FAILED, FEW_FAILED = 256, 16
"""A wide round and a narrow one end once more jobs than this have found no place."""
APART_SECONDS = 1e-6
GAUGE_SECONDS = 0.5
"""The figures of pools and nodes are updated at most this late."""
BUSY_SECONDS = 4.5
"""During a large apply they wait this much longer: each update costs more, the more nodes and claims there are."""


class Round:
    """Goes through a long line after a gain of capacity: each woken job that leaves the line wakes another.

    It goes on past the jobs that found no place, to those that ask for something else. A wide round ends with the job
    that has waited longest.
    """

    def __init__(self, line: WaitingLine, *, wide: bool) -> None:
        self._wide = wide
        self._left = deque(line.turns)
        self._woken: list[Turn] = []
        """The woken jobs that are still in the line."""
        self._due: deque[Ref] = deque()
        """The woken jobs that may not have had their pass yet."""
        self._last_due = -math.inf

    def advance(self, tx: Tx, line: WaitingLine) -> bool:
        """Wake the next jobs. Returns whether the round goes on."""
        self._woken = [turn for turn in self._woken if line.find(turn.uid) is not None]
        free = (MOST_WOKEN if self._wide else FEW_WOKEN) - len(self._woken)
        if free > 0:
            self._wake_next(tx, line, free)
        elif self._all_have_tried(tx):
            self._wake_next(tx, line, FEW_WOKEN, skip={turn.demand for turn in self._woken})
        if self._left and len(self._woken) <= (MOST_FAILED if self._wide else FEW_FAILED):
            return True
        oldest = line.find_oldest() if self._wide else None
        if oldest is not None and all(turn.uid != oldest.uid for turn in self._woken):
            _wake_in_order(tx, [oldest.ref], self._last_due)
        return False

    def _all_have_tried(self, tx: Tx) -> bool:
        while self._due and not queue.is_due_by(tx, self._due[0], self._last_due):
            self._due.popleft()
        return not self._due

    def _wake_next(self, tx: Tx, line: WaitingLine, most: int, skip: Container[str] = ()) -> None:
        jobs: list[Ref] = []
        while self._left and len(jobs) < most:
            turn = self._left.popleft()
            if turn.demand not in skip and (job := line.find(turn.uid)) is not None:
                self._woken.append(turn)
                jobs.append(job.ref)
        self._due.extend(jobs)
        self._last_due = _wake_in_order(tx, jobs, self._last_due)


class Waker:
    """Follows the fleet view for `Passes`. Jobs that it misses in a crash retry by themselves.

    Pending jobs are woken at once. Pools and nodes are woken together after a delay, to save a pass for each claim.
    """

    def __init__(self, fleet: Fleet, environment: Environment) -> None:
        self._fleet = fleet
        self._environment = environment
        self.gauges_at = math.inf
        """When the figures are to be updated, by the monotonic clock."""
        self.widens_at = math.inf
        """When the next wide round that is owed begins, by the monotonic clock."""
        self._rounds: dict[str, Round] = {}
        self._owed: set[str] = set()
        """Pools whose last round was narrow."""
        self._next_wide: dict[str, float] = {}

    @property
    def due_at(self) -> float:
        return -math.inf if self._fleet.gained else min(self.gauges_at, self.widens_at)

    def start_timer(self) -> bool:
        """Plan an update of figures if some have changed. Returns whether it is new."""
        if self.gauges_at < math.inf or not self._fleet.touched:
            return False
        self.gauges_at = self._environment.monotonic() + GAUGE_SECONDS
        return True

    def run(self, tx: Tx, *, busy: bool = False) -> None:
        now, jobs = self._environment.monotonic(), []
        for pool in sorted(self._fleet.gained.union(pool for pool in self._owed if self._next_wide[pool] <= now)):
            line = self._fleet.waiting(pool)
            self._owed.discard(pool)
            if len(line) <= MOST_WOKEN:
                self._rounds.pop(pool, None)
                jobs += [one.ref for one in line]
            elif self._next_wide.get(pool, now) <= now:
                self._rounds[pool], self._next_wide[pool] = Round(line, wide=True), now + WIDE_SECONDS
            else:
                self._rounds[pool] = Round(line, wide=False)
                self._owed.add(pool)
        self.widens_at = min((self._next_wide[pool] for pool in self._owed), default=math.inf)
        self._fleet.gained.clear()
        gauges: list[tuple[str, str]] = []
        if self.gauges_at + busy * BUSY_SECONDS <= now:
            gauges = sorted(self._fleet.touched)
            self._fleet.touched.clear()
            self.gauges_at = math.inf
        wake(tx, jobs, gauges)
        self.advance(tx)

    def advance(self, tx: Tx) -> None:
        """Continue the rounds under way."""
        self._rounds = {pool: one for pool, one in self._rounds.items() if one.advance(tx, self._fleet.waiting(pool))}


def _wake_in_order(tx: Tx, jobs: list[Ref], after: float = -math.inf) -> float:
    """Each job is due a little before the next one, since the queue hands out keys by the instant they are due.

    Returns when the last one is due.
    """
    for place, ref in enumerate(jobs):
        after = max(after + APART_SECONDS, tx.now - (len(jobs) - place) * APART_SECONDS)
        queue.enqueue(tx, ref, after)
    return after


def wake(tx: Tx, jobs: list[Ref], gauges: list[tuple[str, str]]) -> None:
    _wake_in_order(tx, jobs)
    for kind, name in gauges:
        ref = Ref(kind, name)
        if resources.contains(tx, ref):
            queue.enqueue(tx, ref)
