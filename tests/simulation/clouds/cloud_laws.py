"""Invariants of the `clouds` profile, with the hooks that the watcher and the simulated provider call."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.resource import ManagedResource
from tests.simulation.clouds.idle_laws import IdleLaws
from tests.simulation.clouds.instance_laws import InstanceLaws
from tests.simulation.clouds.supply_laws import SupplyLaws
from tests.simulation.model.cloud import CloudWorld

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World


class CloudLaws:
    def __init__(self, world: World, cloud: CloudWorld) -> None:
        self.supply = SupplyLaws(world, cloud)
        self.idle = IdleLaws(world, cloud)
        self.instances = InstanceLaws(world, cloud)

    def written(self, resource: ManagedResource[Any, Any]) -> None:
        self.supply.written(resource)
        self.idle.written(resource)
        self.instances.written(resource)

    def reserved(self, allocation: Allocation) -> None:
        self.supply.reserved(allocation)
        if not allocation.service:
            self.idle.reserved(allocation.node)

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        self.instances.forking(agent, command)
        self.idle.forking(agent.name, command)

    def leftovers(self) -> Iterator[str]:
        if self.idle.pending():
            yield "an idle instance has been neither terminated nor reported"
        yield from self.instances.leftovers()

    def check(self) -> None:
        self.supply.check()
        self.idle.check()
