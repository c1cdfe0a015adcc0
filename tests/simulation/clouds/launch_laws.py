"""No job makes a spare pool launch without bound, and spares neither share a zone nor hold up a recovery.

`SpareLaws` allows a launch only in place of a spare that is gone, so a bound on taken spares is one on launches.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool, PoolSpec
from rmctl.resources.records.allocation import Allocation
from rmctl.store.notifications import Released, Reserved, ResourceDeleted, ResourceWritten
from tests.simulation.disruptions.drain_laws import ROUNDING_SECONDS
from tests.simulation.laws import Grace, Laws
from tests.simulation.promises import LimitPassed
from tests.simulation.watcher import MASS_FAILURE

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World

RETURN_SECONDS = 3.0
JobVersion = tuple[str, int]


class LaunchLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._pool: PoolSpec | None = None
        self._nodes: dict[str, Node] = {}
        self._used: set[str] = set()
        """The nodes on which a job's process or a reservation has started."""
        self._takers: dict[str, JobVersion] = {}
        """Keyed by the ID of the allocation that took a spare."""
        self._wasted: defaultdict[JobVersion, list[str]] = defaultdict(list)
        """The spares that a job has taken, failed on, and not returned to."""
        self._has_failed_launch = False
        self._silent_zones: set[str | None] = set()
        """The zones in which a node has stopped responding."""
        self._unreturned = Grace(world, RETURN_SECONDS)

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        if not command.spec.node_service:
            self._used.add(agent.name)

    def notified(self, note: object) -> None:
        match note:
            case ResourceWritten(resource=Pool() as pool):
                self._pool = pool.spec
            case ResourceWritten(resource=Node() as node):
                self._node_written(node)
            case ResourceDeleted(resource=Node() as node):
                self._nodes.pop(node.name, None)
            case Reserved(allocation=allocation) if not allocation.service:
                self._reserved(allocation)
            case Released(allocation=allocation) if allocation.id in self._takers:
                taker = self._takers.pop(allocation.id)
                if self._has_failed(allocation):
                    self._wasted[taker].append(allocation.node)

    def check(self) -> None:
        """A spare on which nothing has started stays a spare."""
        claims = self.world.watcher.allocations.values()
        bookings = (each for each in claims if each.owner.kind == "reservation")
        now = self.world.scheduler.now + ROUNDING_SECONDS
        self._used.update(each.node for each in bookings if (each.starts_at or 0.0) <= now)
        busy = self._used | {each.node for each in claims if not each.service}
        idle = (node for node in self._nodes.values() if node.name not in busy and node.status.phase == "running")
        former = (node for node in idle if node.spec.spare is not None and not node.is_spare)
        self._unreturned.observe(f"{node.ref} is no spare, although nothing has started on it" for node in former)

    def _reserved(self, allocation: Allocation) -> None:
        """A job that has wasted `machinesPerJobPerHour` spares takes no other. No job lives for an hour."""
        watcher, node = self.world.watcher, self._nodes.get(allocation.node)
        job = watcher.jobs.get(allocation.uid)
        if job is None or node is None or self._pool is None or allocation.id in self._takers:
            return
        wasted = self._wasted[job.uid, job.generation]
        if not node.is_spare:
            if node.name in wasted:
                wasted.remove(node.name)
            return
        self.world.counts["spares taken"] += 1
        if len(wasted) >= self._pool.limits.machines_per_job_per_hour:
            self.world.fail(LimitPassed(f"{job.ref} takes the spare {node.name}, although it has wasted {wasted}"))
        if sum(each.uid == job.uid for each in watcher.allocations.values()) == 1:  # a failed update is not repeated
            self._takers[allocation.id] = (job.uid, job.generation)

    def _has_failed(self, allocation: Allocation) -> bool:
        agent, node = self.world.find_node(allocation.node), self._nodes.get(allocation.node)
        if agent is None or node is None or node.status.phase != "running":
            return False
        process = agent.machine.processes.get(allocation.instance)
        has_crashed = process is not None and process.facts.cause == "exited" and process.facts.code != 0
        return has_crashed or allocation.instance in agent.lacked_program

    def _node_written(self, node: Node) -> None:
        before = self._nodes.get(node.name)
        if before is None and node.is_spare:
            self._check_zone(node)
        self._nodes[node.name] = node
        self._has_failed_launch |= bool(node.status.machine and node.status.machine.problem) or node.status.reclaimed
        if node.status.phase in ("silent", "lost"):
            self._silent_zones.add(node.spec.zone)
        if node.status.braked and not (before and before.status.braked):
            self._check_brake(node)

    def _check_zone(self, node: Node) -> None:
        """A new spare joins another in its zone only if every zone has one, or has given a reason to avoid it."""
        tier = None if self._pool is None else self._pool.tier(node.spec.tier or "")
        if tier is None or self._has_failed_launch or self.world.counts["with spot"]:
            return
        spares = [each for each in self._nodes.values() if each.is_spare]
        blocked = self.world.watcher.drains.is_blocked
        usable = (each for each in spares if not (each.status.no_schedule or each.spec.cordoned or each.deleting))
        is_shared = any(each.spec.zone == node.spec.zone and not blocked(each.name) for each in usable)
        if is_shared and (empty := set(tier.zones) - self._silent_zones - {each.spec.zone for each in spares}):
            self.world.fail(f"{node.ref} is a second spare in {node.spec.zone}, but {min(empty)} has none")

    def _check_brake(self, node: Node) -> None:
        nodes = self._nodes.values()
        silent = [each.name for each in nodes if each.status.phase in ("silent", "lost") and not each.is_spare]
        if len(silent) < MASS_FAILURE and any(each.status.phase == "running" for each in nodes):
            self.world.fail(f"the brake holds {node.ref}, although only spares and {silent} are silent")
