"""Invariants of idle instances: each is terminated or reported in time, and never terminated with a job's data."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources import conditions
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.resource import ManagedResource
from tests.simulation.model.cloud import CloudWorld, SimInstance
from tests.simulation.promises import DataLost

if TYPE_CHECKING:
    from tests.simulation.world import World

MARGIN_SECONDS = 20.0
"""Allows for a drain, a termination whose response is lost, and a retry."""


class IdleLaws:
    """The watcher reports every write and calls `check` every few seconds. "Instance" means a cloud instance here."""

    def __init__(self, world: World, cloud: CloudWorld) -> None:
        self._world = world
        self._cloud = cloud
        self._pool: Pool | None = None
        self._nodes: dict[str, Node] = {}
        self._drains: dict[str, Drain] = {}
        self._connected: set[str] = set()
        self._condemned: set[str] = set()
        """Nodes that an operator or the provider has marked for termination, regardless of their data."""
        self._last_started_on: dict[str, str] = {}
        """Keyed by the UID of a job with volumes. The job may have written to them without ever becoming ready."""
        self._idle_since: dict[str, float] = {}

    def written(self, resource: ManagedResource[Any, Any]) -> None:
        match resource:
            case Pool():
                self._pool = resource
            case Node():
                self._nodes[resource.name] = resource
                if resource.status.phase == "running" and resource.name not in self._connected:
                    self._connected.add(resource.name)
                    self._idle_since.pop(resource.name, None)
                if resource.deleting or resource.status.phase == "lost":
                    self._condemned.add(resource.name)
            case Drain():
                self._drains[resource.name] = resource
                if resource.spec.when_empty == "terminate" and resource.spec.reason != "no jobs":
                    self._condemned.add(resource.name)
            case Job() if resource.status.phase == "running" and resource.uid in self._last_started_on:
                self._last_started_on[resource.uid] = resource.status.node or ""  # not the target of an aborted move
            case Interruption():
                self._condemned.add(resource.name)
            case _:
                pass

    def reserved(self, node: str) -> None:
        self._idle_since.pop(node, None)

    def forking(self, node: str, command: StartJob) -> None:
        if command.spec.container is not None and command.spec.container.volumes:
            self._last_started_on[command.job_uid] = node

    def terminating(self, node: str) -> None:
        """An instance with the only copy of a volume is never terminated as idle."""
        if node not in self._condemned and (jobs := self._jobs_with_data_on(node)):
            self._world.fail(DataLost(f"the idle instance of {node} is terminated with the volumes of {jobs}"))

    def check(self) -> None:
        now = self._world.scheduler.monotonic
        idle = {instance.request.node: instance for instance in self._unreported()}
        self._idle_since = {node: self._idle_since.get(node, now) for node in idle}
        for node, instance in idle.items():
            assert self._pool is not None
            tier = self._pool.spec.tier(instance.request.tier)
            assert tier is not None
            limit = tier.idle_seconds if node in self._connected else tier.startup_grace_seconds
            seconds = min(now - self._idle_since[node], self._world.seconds_since_fault())
            if seconds > limit + MARGIN_SECONDS:
                self._world.fail(
                    f"{instance.id} of {node} has been idle for {seconds:.0f} s, but no condition reports it"
                )

    def pending(self) -> bool:
        """Whether an idle instance has yet to be terminated or reported."""
        return any(self._unreported())

    def _unreported(self) -> Iterator[SimInstance]:
        busy = {claim.node for claim in self._world.watcher.allocations.values() if not claim.service}
        for instance in self._cloud.live_instances:
            node = instance.request.node
            if node not in busy and not self._is_kept(node) and not self._is_reported(instance):
                yield instance

    def _is_kept(self, name: str) -> bool:
        """Whether the instance is a spare, is unresponsive, or is retained by a drain."""
        node, drain = self._nodes.get(name), self._drains.get(name)
        if node is None or node.status.terminate is not None or name not in self._connected:
            return False
        drained = drain is not None and self._world.watcher.drains.is_blocked(name)
        return (
            node.is_spare
            or node.status.phase in ("silent", "lost")
            or (drained and drain is not None and drain.spec.when_empty == "keep")
        )

    def _is_reported(self, instance: SimInstance) -> bool:
        """Whether both the node and the pool report retained volumes or failing provider calls."""
        node = self._nodes.get(instance.request.node)
        if node is None or self._pool is None:
            return False
        retained = _is_true(node, "Retained") and _is_true(self._pool, "Retained")
        failing = node.status.machine is not None and node.status.machine.trouble is not None
        degraded = conditions.find(self._pool.status.conditions, "ProviderDegraded")
        is_throttled = degraded is not None and degraded.reason in ("Throttled", "TerminateFailed")
        failing |= node.status.terminate is not None and is_throttled
        agent = self._world.find_node(node.name)
        has_copies = agent is not None and bool(agent.machine.volumes.reports())
        has_data = has_copies or bool(self._jobs_with_data_on(node.name))
        return (retained and has_data) or (failing and _is_true(self._pool, "ProviderDegraded"))

    def _jobs_with_data_on(self, node: str) -> list[str]:
        jobs = self._world.watcher.jobs.values()
        return [job.name for job in jobs if (job.status.data_node or self._last_started_on.get(job.uid)) == node]


def _is_true(resource: ManagedResource[Any, Any], condition_type: str) -> bool:
    condition = conditions.find(resource.status.conditions, condition_type)
    return condition is not None and condition.status == "True"
