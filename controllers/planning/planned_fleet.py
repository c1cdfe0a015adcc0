"""The instances that a plan would launch, and their cost."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from rmctl.controllers.cloud.supply import Supply
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.scheduling.conversions import node_of
from rmctl.controllers.scheduling.turn import Contender
from rmctl.placement import FleetView, NodeView
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import Ref
from rmctl.resources.records.machine import LaunchRequest

Advice = tuple[str, tuple[str, ...], tuple[str, ...]]


@dataclass
class PlannedLaunch:
    machine: LaunchRequest
    launch_mode: str
    jobs: list[str] = field(default_factory=list)

    def add(self, job: str) -> str:
        """Assign a job to the instance, and return a description of the instance."""
        self.jobs.append(job)
        return f"a new {self.machine.spec['instanceType']} in tier {self.machine.tier}"


@dataclass
class SpendBudget:
    """The current hourly cost of a pool's instances, and the pool's spending limit."""

    spent: float
    unpriced: int
    """The number of instances whose price is unknown."""
    ceiling: float | None


@dataclass
class PlannedFleet:
    """A copy of the fleet on which a plan's jobs claim capacity one at a time.

    Each instance that would be launched is added to `view` as a node, so that later jobs can share it.
    """

    view: FleetView
    launches: dict[str, PlannedLaunch] = field(default_factory=dict)
    """The instances to launch, keyed by a placeholder name that no real node can have."""
    budgets: dict[str, SpendBudget] = field(default_factory=dict)
    """The budgets of the pools that would launch instances."""
    nominees: dict[str, list[Contender]] = field(default_factory=dict)
    """The nominations of each pool that the plan has touched, including those that the plan would add."""
    advice: tuple[int, object, Advice] | None = None
    """Cached advice for the last unschedulable job, as (view revision, cache key, advice)."""
    gang_nodes: dict[Ref, str] = field(default_factory=dict)
    """The nodes that have been chosen for the members of gangs, which are then placed one at a time."""
    further_slots: int = 0
    """The number of slots that the plan has placed for arrays, apart from each array's first."""

    def add(self, pool: Pool, machine: LaunchRequest, reader: FleetReader) -> NodeView:
        """Add an instance under a new placeholder name, and return its node."""
        name = f"new machine {len(self.launches) + 1}"
        tier = pool.spec.tier(machine.tier)
        self.launches[name] = PlannedLaunch(replace(machine, node=name), "" if tier is None else tier.launch_mode)
        node = node_of(self.launches[name].machine)
        self.view.put_node(node)
        if pool.name not in self.budgets:
            unpriced = sum(cost.unpriced for cost in reader.costs(pool.name).values())
            self.budgets[pool.name] = SpendBudget(
                reader.hourly_cost(pool.name), unpriced, pool.spec.limits.spend_per_hour
            )
        return node

    def withdraw(self, allocation: str, job: str) -> None:
        """Undo a job's placement, and cancel the launch of an instance that no other job would use."""
        self.view.drop_claim(allocation)
        for name, launch in list(self.launches.items()):
            launch.jobs = [other for other in launch.jobs if other != job]
            if not launch.jobs:
                del self.launches[name]
                self.view.remove_node(name)

    def supply(self, pool: str, reader: FleetReader) -> Supply:
        """Return the pool's supply, with the cost of the launches planned so far added to its spending."""
        supply = Supply.of(reader, pool)
        return replace(supply, spent=supply.spent + self.price(pool))

    def price(self, pool: str) -> float:
        """Return the total hourly price of the pool's planned launches. Unknown prices count as 0."""
        return sum(launch.machine.price or 0.0 for launch in self.launches.values() if launch.machine.pool == pool)

    def machines(self) -> list[Document]:
        """Return the planned instances in launch order."""
        return [
            {
                "name": name,
                **{
                    key: value
                    for key, value in launch.machine.spec.items()
                    if value and key not in ("spare", "instance")
                },
                "launchMode": launch.launch_mode,
                "pricePerHour": launch.machine.price,
                "jobs": launch.jobs,
            }
            for name, launch in self.launches.items()
        ]

    def spend(self) -> list[Document]:
        """Return the current cost, planned cost and limit per hour for each pool that would launch instances."""
        return [
            {
                "pool": pool,
                "perHour": round(budget.spent, 4),
                "planned": round(budget.spent + self.price(pool), 4),
                "unpriced": budget.unpriced + self._unpriced(pool),
                "ceiling": budget.ceiling,
            }
            for pool, budget in self.budgets.items()
        ]

    def _unpriced(self, pool: str) -> int:
        return sum(launch.machine.price is None for launch in self.launches.values() if launch.machine.pool == pool)
