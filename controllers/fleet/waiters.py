"""The watch that enqueues a waiting job when something in its `status.wait.on` changes."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from rmctl.resources.kinds.job import CAPACITY_WAITS, Job, Wait
from rmctl.resources.names import Ref
from rmctl.store import queue
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource

MAX_IMMEDIATE_WAITERS = 32
DEBOUNCE_SECONDS_PER_WAITER = 0.03
MAX_DEBOUNCE_SECONDS = 30.0
"""Many jobs that wait for one another in turn would otherwise cause a quadratic number of reconciles."""
AWAITED_STATE: dict[str, Callable[[Any], object]] = {
    "node": lambda node: (node.generation, node.status.phase, node.status.given_up, node.status.terminate),
    "drain": lambda drain: (drain.generation, drain.is_active, drain.status.ends_at),
    "bundle": lambda bundle: (
        bundle.generation,
        bundle.deleting,
        bundle.status.rollout.halt,
        bundle.status.rollout.postponed,
    ),
    "node-service": lambda service: (service.generation, service.status.rollout.halt, service.status.rollout.postponed),
    "pool": lambda pool: pool.generation,
}
"""What a waiting job depends on, for the kinds whose status also holds totals. For other kinds, any write counts."""
CLUSTER_KINDS = ("node/", "drain/", "pool/", "node-service/", "address/", "reservation/")
"""These are indexed by name alone. A reservation is in a project, but can be shared with the jobs of others."""


class Waiters:
    """An index of the waiting jobs, derived from their statuses. A server enqueues all of them when it loads it."""

    def __init__(self) -> None:
        self._waits: dict[Ref, Wait] = {}
        self._by_target: dict[tuple[str, str], dict[Ref, Wait]] = {}
        self.woken: dict[Ref, float] = {}
        """The jobs to enqueue, each with its delay in seconds."""

    def written(self, resource: AnyResource, before: AnyResource | None) -> None:
        if isinstance(resource, Job):
            self.put(resource.ref, resource.status.wait)
        if self._waits:
            state = AWAITED_STATE.get(resource.ref.kind)
            self.wake(resource.ref, for_capacity=bool(state and before and state(before) == state(resource)))

    def deleted(self, ref: Ref) -> None:
        self.put(ref, None)
        self.wake(ref)

    def put(self, job: Ref, wait: Wait | None) -> None:
        if wait is None and job not in self._waits:
            return
        for target in _targets(job, self._waits.pop(job, None)):
            del self._by_target[target][job]
            if not self._by_target[target]:
                del self._by_target[target]
        if wait is not None and wait.on:
            self._waits[job] = wait
            for target in _targets(job, wait):
                self._by_target.setdefault(target, {})[job] = wait

    def wake(self, changed: Ref, *, for_capacity: bool = False) -> None:
        """Enqueue the jobs that wait on a resource. If only its totals have changed, pass `for_capacity`."""
        if not self._waits:
            return
        waiters = self.waiting_for(changed)
        jobs = [job for job, wait in waiters.items() if not for_capacity or wait.reason in CAPACITY_WAITS]
        delay = (
            min(len(jobs) * DEBOUNCE_SECONDS_PER_WAITER, MAX_DEBOUNCE_SECONDS)
            if len(jobs) > MAX_IMMEDIATE_WAITERS
            else 0.0
        )
        for job in jobs:
            self.woken[job] = min(delay, self.woken.get(job, delay))

    def waiting_for(self, ref: Ref) -> Mapping[Ref, Wait]:
        return self._by_target.get(_key(ref.project, str(ref)), {})

    def wake_all(self) -> None:
        self.woken = dict.fromkeys(self._waits, 0.0)

    def copy(self) -> Waiters:
        other = Waiters()
        other._waits, other.woken = dict(self._waits), dict(self.woken)
        other._by_target = {target: dict(jobs) for target, jobs in self._by_target.items()}
        return other

    def enqueue(self, tx: Tx) -> None:
        woken, self.woken = self.woken, {}
        for job, delay in woken.items():
            queue.enqueue(tx, job, tx.now + delay)


def _targets(job: Ref, wait: Wait | None) -> list[tuple[str, str]]:
    return [_key(job.project, name) for name in (wait.on if wait else ())]


def _key(project: str, name: str) -> tuple[str, str]:
    return "" if name.startswith(CLUSTER_KINDS) else project, name
