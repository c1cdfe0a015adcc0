"""Pool usage history, and the cost of launched instances per UTC day."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from sqlalchemy import and_, delete, func, insert, or_, select, update

from rmctl.resources.billing import PER_SECOND
from rmctl.resources.devices import WHOLE
from rmctl.resources.kinds.node import Node
from rmctl.store import clock_jumps, resources
from rmctl.store.capacity import fleet_capacity
from rmctl.store.capacity.fleet_capacity import CapacityUsage
from rmctl.store.capacity.machines import billing_of
from rmctl.store.db import meta
from rmctl.store.db.tables import allocations, daily_costs, device_bookings, devices, machines, node_scalars, pool_usage
from rmctl.store.db.transaction import Tx

SAMPLE_SECONDS = 900
DAY_SECONDS = 86_400
USAGE_DAYS = 31
COST_DAYS = 92
CHARGED = "charged"
"""The key in the `meta` table for the Unix time up to which costs have been added to `daily_costs`."""
MIN_FRACTION = 1e-6
"""An allocation may hold only cores or other devices."""
IDLE = ""
"""The placeholder project that is charged for instances with no allocations."""


class Account(NamedTuple):
    pool: str
    tier: str
    project: str


class Share(NamedTuple):
    """One project's share of an instance's price. `per_hour` is None if the price is unknown."""

    node: str
    account: Account
    per_hour: float | None
    ordered_at: float


def record(tx: Tx) -> None:
    """Sample current usage, add the cost since the last call, and prune old rows.

    Any server may call this at any time.
    """
    _record_pools(tx)
    _charge_machines(tx)


def _record_pools(tx: Tx) -> None:
    at = _sample_time(tx.now)
    samples = {row.pool: row for row in tx.execute(select(pool_usage).where(pool_usage.c.at == at))}
    for pool, by_resource in fleet_capacity.of_pools(tx).items():
        vcpu, row = by_resource.get("vcpu", CapacityUsage()), samples.get(pool)
        if row is None:
            tx.write(
                insert(pool_usage).values(at=at, pool=pool, capacity_milli=vcpu.capacity, claimed_milli=vcpu.claimed)
            )
        elif vcpu.capacity > row.capacity_milli or vcpu.claimed > row.claimed_milli:
            tx.write(
                update(pool_usage)
                .where(pool_usage.c.at == at, pool_usage.c.pool == pool)
                .values(
                    capacity_milli=max(vcpu.capacity, row.capacity_milli),
                    claimed_milli=max(vcpu.claimed, row.claimed_milli),
                )
            )
    if not samples:
        usage_cutoff = _sample_time(clock_jumps.expiry_cutoff(tx, USAGE_DAYS * DAY_SECONDS))
        tx.write(delete(pool_usage).where(pool_usage.c.at < usage_cutoff))
        cost_cutoff = _sample_time(clock_jumps.expiry_cutoff(tx, COST_DAYS * DAY_SECONDS))
        tx.write(delete(daily_costs).where(daily_costs.c.day < cost_cutoff))


def _sample_time(at: float) -> int:
    return int(at // SAMPLE_SECONDS) * SAMPLE_SECONDS


def _charge_machines(tx: Tx) -> None:
    """Add each cloud instance's cost since its launch or since the last call, whichever is later, to `daily_costs`.

    This includes any time when no server was running. If the clock is set back, nothing is charged until it catches up,
    so no period is counted twice.
    """
    since = max(meta.find(tx, CHARGED) or 0.0, tx.now - COST_DAYS * DAY_SECONDS)
    charges: defaultdict[tuple[int, Account], float] = defaultdict(float)
    for share in list_shares(tx):
        node = resources.by_name(tx, Node, share.node)
        billed = (PER_SECOND if node is None else billing_of(tx, node.spec)).billed_seconds
        age = max(since - share.ordered_at, 0.0)
        for day, seconds in seconds_by_day(share.ordered_at + age, tx.now):
            charges[day, share.account] += (share.per_hour or 0.0) * (billed(age + seconds) - billed(age)) / 3600
            age += seconds
    for (day, account), cost in charges.items():
        key = {"day": day, **account._asdict()}
        if not tx.write(update(daily_costs).filter_by(**key).values(cost=daily_costs.c.cost + cost)).rowcount:
            tx.write(insert(daily_costs).values(**key, cost=cost))
    if charges:
        meta.put(tx, CHARGED, tx.now)


def seconds_by_day(start: float, end: float) -> Iterator[tuple[int, float]]:
    while start < end:
        day = day_of(start)
        until = min(end, day + DAY_SECONDS)
        yield day, until - start
        start = until


def day_of(at: float) -> int:
    """Return the start of the UTC day, in Unix seconds."""
    return int(at // DAY_SECONDS) * DAY_SECONDS


def list_shares(tx: Tx) -> tuple[Share, ...]:
    """Split each instance's price among projects, by the largest fraction of its GPUs, vCPUs or memory that each has.

    Node services are excluded, and jobs inside a reservation are attributed to the reservation.
    """
    weights = _largest_fractions(tx)
    shares = []
    for machine in tx.execute(select(machines).order_by(machines.c.node)):
        projects = weights.get(machine.node, {IDLE: 1.0})
        for project, weight in sorted(projects.items()):
            price = None if machine.price is None else machine.price * weight / sum(projects.values())
            shares.append(Share(machine.node, Account(machine.pool, machine.tier, project), price, machine.ordered_at))
    return tuple(shares)


def _largest_fractions(tx: Tx) -> dict[str, dict[str, float]]:
    """Return them by instance, and then by project."""
    columns, launched = allocations.c, select(machines.c.node)
    capacity = select(node_scalars.c.node, node_scalars.c.resource, node_scalars.c.capacity)
    totals = {
        (node, name): total for node, name, total in tx.execute(capacity.where(node_scalars.c.node.in_(launched)))
    }
    is_gpu = and_(devices.c["class"] == "gpu", devices.c.bookable == 1)
    gpus = select(devices.c.node, func.count()).where(is_gpu, devices.c.node.in_(launched)).group_by(devices.c.node)
    totals |= {(node, "gpu"): count * WHOLE for node, count in tx.execute(gpus)}
    booked = device_bookings.c
    units = (
        select(func.coalesce(func.sum(booked.units), 0))
        .join_from(device_bookings, devices, and_(devices.c.node == booked.node, devices.c.id == booked.device))
        .where(booked.allocation == columns.id, is_gpu)
    )
    amounts = {"vcpu": columns.capacity_milli, "memory": columns.memory_mib, "gpu": units.scalar_subquery()}
    claimed = (
        select(columns.node, columns.owner_project, *map(func.sum, amounts.values()))
        .where(columns.node.in_(launched), columns.service == 0, columns.inside.is_(None))
        .where(or_(columns.starts_at.is_(None), columns.starts_at <= tx.now))
        .where(or_(columns.kind == "job", columns.ends_at.is_(None), columns.ends_at > tx.now))
        .group_by(columns.node, columns.owner_project)
    )
    fractions: dict[str, dict[str, float]] = {}
    for node, project, *sums in tx.execute(claimed):
        pairs = zip(amounts, sums, strict=True)
        held = [int(amount) / totals[node, name] for name, amount in pairs if totals.get((node, name))]
        fractions.setdefault(node, {})[project] = max([*held, MIN_FRACTION])
    return fractions


def costs_by_account(tx: Tx, since: int) -> Mapping[Account, float]:
    account = (daily_costs.c.pool, daily_costs.c.tier, daily_costs.c.project)
    summed = select(*account, func.sum(daily_costs.c.cost)).where(daily_costs.c.day >= since).group_by(*account)
    return {Account(pool, tier, project): cost for pool, tier, project, cost in tx.execute(summed)}


def costs_by_day(tx: Tx, since: int) -> Mapping[int, float]:
    day = daily_costs.c.day
    summed = select(day, func.sum(daily_costs.c.cost).label("cost")).where(day >= since).group_by(day)
    return {row.day: row.cost for row in tx.execute(summed)}


def peaks(tx: Tx, step_seconds: int, steps: int, pool: str | None = None) -> Mapping[str, list[CapacityUsage]]:
    """Return each pool's peak vCPU usage in each of the last `steps` intervals, oldest first.

    An interval without samples has zero usage.
    """
    end = (int(tx.now // step_seconds) + 1) * step_seconds
    start, at = end - steps * step_seconds, pool_usage.c.at
    inside = select(pool_usage, ((at - start) // step_seconds).label("step")).where(at >= start, at < end)
    row = (inside if pool is None else inside.where(pool_usage.c.pool == pool)).subquery().c
    maxima = select(row.pool, row.step, func.max(row.capacity_milli), func.max(row.claimed_milli))
    by_pool: dict[str, list[CapacityUsage]] = {}
    for name, step, capacity, claimed in tx.execute(maxima.group_by(row.pool, row.step)):
        by_pool.setdefault(name, [CapacityUsage()] * steps)[step] = CapacityUsage(capacity, claimed)
    return by_pool
