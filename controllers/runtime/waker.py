"""Wakes waiting jobs when a pool gains capacity, and pools and nodes when their figures change."""

from __future__ import annotations

import math
from collections.abc import Sequence

from rmctl.controllers.runtime.fleet import Fleet, Waiting
from rmctl.resources.names import Ref
from rmctl.store import queue, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment

MOST_WOKEN = 64
"""At most so many pending jobs are woken by one gain of capacity; the others retry by themselves."""
APART_SECONDS = 1e-6
GAUGE_SECONDS = 0.5
"""The figures of pools and nodes are updated at most this late."""
BUSY_SECONDS = 4.5
"""During a large apply they wait this much longer: each update costs more, the more nodes and claims there are."""


class Waker:
    """Follows the fleet view for `Passes`. Jobs that it misses in a crash retry by themselves.

    Pending jobs are woken at once. Pools and nodes are woken together after a delay, to save a pass for each claim.
    """

    def __init__(self, fleet: Fleet, environment: Environment) -> None:
        self._fleet = fleet
        self._environment = environment
        self.gauges_at = math.inf
        """When the figures are to be updated, by the monotonic clock."""

    def start_timer(self) -> bool:
        """Plan an update of figures if some have changed. Returns whether it is new."""
        if self.gauges_at < math.inf or not self._fleet.touched:
            return False
        self.gauges_at = self._environment.monotonic() + GAUGE_SECONDS
        return True

    def run(self, tx: Tx, *, busy: bool = False) -> None:
        gained = sorted(self._fleet.gained)
        jobs = [ref for pool in gained for ref in jobs_to_wake(self._fleet.waiting(pool))]
        self._fleet.gained.clear()
        gauges: list[tuple[str, str]] = []
        if self.gauges_at + busy * BUSY_SECONDS <= self._environment.monotonic():
            gauges = sorted(self._fleet.touched)
            self._fleet.touched.clear()
            self.gauges_at = math.inf
        wake(tx, jobs, gauges)


def jobs_to_wake(waiting: Sequence[Waiting]) -> list[Ref]:
    """The first waiting jobs in their order, and always the one that has waited longest."""
    if not waiting:
        return []
    oldest = min(waiting, key=lambda one: one.status.waiting_since or one.created_at)
    return list(dict.fromkeys([*(one.ref for one in waiting[:MOST_WOKEN]), oldest.ref]))


def wake(tx: Tx, jobs: list[Ref], gauges: list[tuple[str, str]]) -> None:
    """Each job is due a little before the next one, since the queue hands out keys by the instant they are due."""
    for place, ref in enumerate(jobs):
        queue.enqueue(tx, ref, tx.now - (len(jobs) - place) * APART_SECONDS)
    for kind, name in gauges:
        ref = Ref(kind, name)
        if resources.contains(tx, ref):
            queue.enqueue(tx, ref)
