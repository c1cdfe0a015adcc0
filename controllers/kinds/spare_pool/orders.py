"""The machines that a spare pool orders, and why it orders fewer than it lacks."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from rmctl.controllers.machine_orders import new_machine
from rmctl.controllers.supply import NO_SUPPLY, Supply
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.pool import InstanceShape, Pool, Tier
from rmctl.resources.kinds.spare_pool import SparePool, SparePoolStatus
from rmctl.resources.records.machine import NewMachine, SoldOut

MOST_ON_THE_WAY = 10
"""Spares of one pool that may be on their way at once."""


@dataclass(frozen=True)
class Market:
    """Everything that limits the orders of a pool."""

    pool: Pool | None = None
    clouds: Collection[str] = ()
    """The kinds of tiers whose machines this server can start."""
    machines: int = 0
    """Of the first elastic tier."""
    supply: Supply = NO_SUPPLY


@dataclass(frozen=True)
class Obstacle:
    """Why fewer machines are ordered than spares are missing. `until` is when that changes by itself."""

    reason: str
    message: str
    until: float | None = None

    @property
    def stalled(self) -> bool:
        """Whether somebody has to change a limit or a setting first."""
        return self.until is None


def order(
    resource: SparePool, status: SparePoolStatus, market: Market, missing: int, on_the_way: int, now: float
) -> tuple[tuple[NewMachine, ...], Obstacle | None]:
    """The machines for the missing spares, as far as the pool allows them. `status` is that of this pass."""
    pool = market.pool
    if missing <= 0:
        return (), None
    if pool is None or (tier := pool.spec.elastic_tier) is None:
        message = f"pool {resource.spec.pool} starts no machines: give it an elastic tier, or lower targetCount"
        return (), Obstacle("NoElasticTier", message)
    if tier.kind not in market.clouds:
        return (), Obstacle("NoAccess", f"tier {tier.name}: the settings of the server have no [{tier.kind}]")
    if problem := market.supply.obstacle(tier):
        message = f"tier {tier.name} of pool {pool.name} launches nothing: {problem}"
        return (), Obstacle("NoElasticTier", message)
    shape = market.supply.shape(tier, resource.spec.shape.instance_type)
    if shape is None:
        gone = f"tier {tier.name} offers no {resource.spec.shape.instance_type} any more: change shape.instanceType"
        return (), Obstacle("InvalidShape", gone)
    if status.next_attempt_at is not None and now < status.next_attempt_at:
        words = f"{status.problem}; the next machine is ordered at {rfc3339(status.next_attempt_at)}"
        return (), Obstacle("BackingOff", words, status.next_attempt_at)
    places = market.supply.open_places(tier, shape.instance_type)
    if not places:
        return (), _sold_out(tier, shape, market.supply.backoffs(tier, shape.instance_type))
    allowed, obstacle = _allowed(pool, tier, shape, market, missing)
    number = min(missing, allowed, max(MOST_ON_THE_WAY - on_the_way, 0))
    first = status.ordered
    tag = resource.spec.model_dump(mode="json", by_alias=True, include={"warm_for", "reserved_for", "exclusive"})
    fields = {"region": resource.spec.shape.region, "spare": tag}
    machines = tuple(
        new_machine(f"{resource.uid} {first + count}", pool, tier, shape, places[0], market.supply, fields)
        for count in range(number)
    )
    return machines, obstacle


def _sold_out(tier: Tier, shape: InstanceShape, sold_out: Sequence[SoldOut]) -> Obstacle:
    if not sold_out:
        return Obstacle("InvalidShape", f"{tier.kind} does not offer {shape.instance_type} in the zones of {tier.name}")
    first = min(sold_out, key=lambda one: (one.place != "", one.until))
    again = rfc3339(float(int(first.until)))
    words = (
        f"{tier.kind} has no {shape.instance_type} for tier {tier.name}, and is asked again at {again}: {first.reason}"
    )
    return Obstacle("BackingOff", words, first.until)


def _allowed(pool: Pool, tier: Tier, shape: InstanceShape, market: Market, missing: int) -> tuple[int, Obstacle | None]:
    """How many machines the limits of the tier and of the pool allow, and the limit that is in the way."""
    allowed, obstacle = missing, None
    if tier.max_nodes is not None and tier.max_nodes - market.machines < allowed:
        allowed = max(tier.max_nodes - market.machines, 0)
        words = f"tier {tier.name} is at its cap ({market.machines + allowed} of {tier.max_nodes} nodes)"
        obstacle = Obstacle("AtMaxNodes", f"{words}: raise its maxNodes, or lower targetCount")
    ceiling, price = pool.spec.limits.spend_per_hour, shape.price_per_hour or 0.0
    total = market.supply.spent
    for count in range(allowed if ceiling is not None else 0):
        total += price
        if ceiling is not None and total > ceiling:
            has = f"pool {pool.name} spends {market.supply.spent + count * price:g} of at most {ceiling:g} an hour"
            words = f"{has}, and another {shape.instance_type} costs {price:g}"
            return count, Obstacle("SpendCeiling", f"{words}: raise its spendPerHour, or lower targetCount")
    return allowed, obstacle
