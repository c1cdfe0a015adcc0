"""The machines that a plan would buy, and what they would cost."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import node_of
from rmctl.controllers.supply import Supply
from rmctl.placement import FleetView, NodeView
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.records.machine import NewMachine

Advice = tuple[str, tuple[str, ...], tuple[str, ...]]


@dataclass
class Purchase:
    machine: NewMachine
    launch_mode: str
    jobs: list[str] = field(default_factory=list)

    def add(self, job: str) -> str:
        """Let a job run on the machine. Returns the machine in words."""
        self.jobs.append(job)
        return f"a new {self.machine.spec['instanceType']} in tier {self.machine.tier}"


@dataclass
class Budget:
    """What the machines of a pool cost per hour already, and the most that they may cost."""

    spent: float
    unpriced: int
    """The number of its machines whose price is not known."""
    ceiling: float | None


@dataclass
class PlannedFleet:
    """A copy of the fleet on which the jobs of one plan claim capacity one after the other.

    A machine that would be bought for a job is a node of `view` from then on, so that later jobs can share it.
    """

    view: FleetView
    purchases: dict[str, Purchase] = field(default_factory=dict)
    """By the name of the node, which no real node can have."""
    budgets: dict[str, Budget] = field(default_factory=dict)
    """Of the pools that would buy machines."""
    advice: tuple[int, object, Advice] | None = None
    """The advice for the last unschedulable job, after the revision of `view` and the request that it holds for."""

    def add(self, pool: Pool, machine: NewMachine, reader: FleetReader) -> NodeView:
        """Add a machine under a new name. Returns its node."""
        name = f"new machine {len(self.purchases) + 1}"
        tier = pool.spec.tier(machine.tier)
        self.purchases[name] = Purchase(replace(machine, node=name), "" if tier is None else tier.launch_mode)
        node = node_of(self.purchases[name].machine)
        self.view.put_node(node)
        if pool.name not in self.budgets:
            unpriced = sum(cost.unpriced for cost in reader.costs(pool.name).values())
            self.budgets[pool.name] = Budget(reader.spent(pool.name), unpriced, pool.spec.limits.spend_per_hour)
        return node

    def supply(self, pool: str, reader: FleetReader) -> Supply:
        """The pool's supply after the launches planned so far."""
        supply = Supply.of(reader, pool)
        return replace(supply, spent=supply.spent + self.price(pool))

    def price(self, pool: str) -> float:
        """The price per hour of the machines that the pool would buy, as far as it is known."""
        return sum(one.machine.price or 0.0 for one in self.purchases.values() if one.machine.pool == pool)

    def machines(self) -> list[Document]:
        """The machines in the order in which they would be bought."""
        return [
            {
                "name": name,
                **{key: value for key, value in one.machine.spec.items() if value and key not in ("spare", "instance")},
                "launchMode": one.launch_mode,
                "pricePerHour": one.machine.price,
                "jobs": one.jobs,
            }
            for name, one in self.purchases.items()
        ]

    def spend(self) -> list[Document]:
        """For each pool that would buy machines: its price per hour now, then, and at most."""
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
        return sum(one.machine.price is None for one in self.purchases.values() if one.machine.pool == pool)
