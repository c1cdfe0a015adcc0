"""Invariants of drains and interruptions, checked during and after a run."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rmctl.api.http import uncordoning
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.allocation import DRAINING, Allocation
from rmctl.resources.resource import ManagedResource
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from tests.simulation.promises import WrongStop

if TYPE_CHECKING:
    from tests.simulation.world import World

ROUNDING_SECONDS = 0.002
"""Status timestamps have millisecond precision."""
TIMEOUT_MARGIN_SECONDS = 5.0


class DrainLaws:
    """The watcher reports every write, in order."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._drains: dict[str, Drain] = {}
        """The latest drain of each node."""
        self._blocked_by: dict[str, set[str]] = defaultdict(set)
        """The reasons why each node is unschedulable: a drain, an interruption, or both."""
        self._uncordoned_at: dict[str, str] = {}
        """When each node was last uncordoned by an operator."""
        self._used: set[tuple[str, str]] = set()
        """Each job's UID, with each node on which it has had an allocation."""
        self._terminated_uids: set[str] = set()
        """UIDs of the nodes whose machines are marked for termination."""
        self._terminated: set[str] = set()
        """The same nodes, by name."""
        self._forced_out: set[str] = set()
        """The nodes that were marked for termination after a forced drain had timed out."""

    def written(self, resource: ManagedResource[Any, Any]) -> None:
        match resource:
            case Drain():
                self._check_times(resource)
                self._drains[resource.name] = resource
                if resource.is_active:
                    self._blocked_by[resource.name].add("drain")
                elif resource.spec.cancel is not None or resource.spec.targets is not None:
                    self._blocked_by[resource.name].discard("drain")
            case Interruption():
                if resource.is_active:
                    self._blocked_by[resource.name].add("interruption")
                else:
                    self._blocked_by[resource.name].discard("interruption")
                    created, latest = resource.status.drain, self._drains.get(resource.name)
                    if resource.status.made_drain and created and latest and created.uid == latest.uid:
                        self._blocked_by[resource.name].discard("drain")
            case Node():
                self._check_termination(resource)
                uncordoned_at = resource.annotations.get(uncordoning.UNCORDONED_ANNOTATION, "")
                if uncordoned_at != self._uncordoned_at.get(resource.name, ""):
                    self._uncordoned_at[resource.name] = uncordoned_at
                    self._blocked_by[resource.name].clear()
            case _:
                pass

    def latest(self, node: str) -> Drain:
        return self._drains[node]

    def list_active(self) -> list[Drain]:
        return [drain for drain in self._drains.values() if drain.is_active]

    def check_timeouts(self) -> None:
        """By its timeout, a drain has finished or is terminating its node. Call this only between faults."""
        for drain in self._drains.values():
            late = self._world.scheduler.now - (drain.status.ends_at or math.inf)
            if drain.is_active and drain.status.phase in ("migrating", "waiting") and late > TIMEOUT_MARGIN_SECONDS:
                self._world.fail(f"{drain.ref} is still {drain.status.phase} {late:.0f} s after its timeout")

    def was_drained(self, node: str | None) -> bool:
        return node in self._drains

    def forced_share_elapsed(self, node: str | None) -> float:
        """Return the elapsed fraction of the node's forced drain timeout, or -1 if no forced drain is running."""
        drain = self._drains.get(node or "")
        if drain is None or not drain.is_active or not (drain.spec.force or drain.status.force):
            return -1.0
        started, ends_at = drain.status.started, drain.status.ends_at
        if started is None or ends_at is None:
            return 0.0
        return max(self._world.scheduler.now - started, 0.0) / (ends_at - started) if ends_at > started else 1.0

    def evicts(self, job: Job, node: str | None) -> bool:
        """Whether the node's machine is being terminated, or its forced drain has no more time than the job's warning.

        A rebalance recommendation evicts no run.
        """
        if node in self._terminated:
            return True
        drain, share = self._drains.get(node or ""), self.forced_share_elapsed(node)
        if drain is None or share < 0 or (drain.spec.precautionary and job.spec.runs_to_completion):
            return False
        remaining = (drain.status.ends_at or math.inf) - self._world.scheduler.now - ROUNDING_SECONDS
        return share >= 1 - ROUNDING_SECONDS or (job.spec.warning is not None and remaining <= job.spec.warning.seconds)

    def _check_times(self, drain: Drain) -> None:
        """A drain's start time never changes, and its deadline is never extended."""
        before, status = self._drains.get(drain.name), drain.status
        if before is None or before.uid != drain.uid or before.status.is_finished or before.status.started is None:
            return
        started, ends_at = before.status.started, before.status.ends_at or 0.0
        if status.started is None or abs(status.started - started) > ROUNDING_SECONDS:
            self._world.fail(f"the start time of {drain.ref} changed from {started} to {status.started}")
        if status.ends_at is None or status.ends_at > ends_at + ROUNDING_SECONDS:
            self._world.fail(f"the deadline of {drain.ref} changed from {ends_at} to {status.ends_at}")
        if status.phase != before.status.phase:
            self._world.counts[f"drains {status.phase}"] += 1

    def _check_termination(self, node: Node) -> None:
        """A machine with jobs is never terminated, unless a forced drain has timed out."""
        if node.status.terminate is None or node.uid in self._terminated_uids:
            return
        self._terminated_uids.add(node.uid)
        self._terminated.add(node.name)
        if self.forced_drain_timed_out(node.name):
            self._forced_out.add(node.name)
        self._world.counts["machines ended"] += 1
        drain = self._drains.get(node.name)
        on_node = (claim for claim in self._world.watcher.allocations.values() if claim.node == node.name)
        claims = [claim.id for claim in on_node if not claim.service]
        if claims and not (drain is not None and drain.should_stop_jobs(self._world.scheduler.now + ROUNDING_SECONDS)):
            text = f"{node.ref} is terminated while holding {claims}: {node.status.terminate.reason}"
            self._world.fail(WrongStop(text))

    def reserved(self, allocation: Allocation) -> None:
        """Between a drain's acknowledgement and the uncordon, only node services and resuming jobs get the node."""
        job = self._world.watcher.jobs.get(allocation.uid)
        restarts_in_place = job is not None and (job.spec.peers or job.spec.on_demotion == "restart")
        follows_address = restarts_in_place and (allocation.uid, allocation.node) in self._used
        self._used.add((allocation.uid, allocation.node))
        is_exempt = allocation.service or follows_address or self._world.data_laws.has_stopped(allocation)
        if allocation.owner.kind == "reservation":  # it rejoins a job that could not leave after all
            claims = self._world.watcher.allocations.values()
            is_exempt = any((claim.inside, claim.node) == (allocation.uid, allocation.node) for claim in claims)
            drain = self._drains.get(allocation.node)
            end = None if drain is None else drain.spec.end_at
            is_exempt |= end is not None and end <= (allocation.starts_at or 0.0)
        if self._blocked_by[allocation.node] and not is_exempt:
            self._world.fail(f"{allocation.id} is placed on {allocation.node}, which is drained")

    def is_blocked(self, node: str) -> bool:
        """Whether the node has a drain or an interruption."""
        return bool(self._blocked_by[node])

    def forced_drain_timed_out(self, node: str) -> bool:
        """Whether a forced drain of the node has timed out, even if a later drain has replaced it."""
        drain = self._drains.get(node)
        ends_at = None if drain is None or not drain.status.force else drain.status.ends_at
        now = self._world.scheduler.now + ROUNDING_SECONDS
        return node in self._forced_out or (ends_at is not None and ends_at <= now)

    def leftovers(self, tx: Tx) -> Iterator[str]:
        for drain in resources.list_all(tx, "drain"):
            if drain.is_active:
                yield f"{drain.ref} is still in phase {drain.status.phase}"
        for notice in resources.list_all(tx, "interruption"):
            if notice.is_active:
                yield f"{notice.ref} is still active"
        for node in self._world.nodes:
            if not self._blocked_by[node.name]:
                for row in ledger.block_rows(tx, node.name):
                    if row.reason == DRAINING:
                        yield f"{node.name} was uncordoned but is still blocked by {row.cause}"
