"""The usage of pools over time, and the cost of ordered machines by UTC day."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from sqlalchemy import delete, func, insert, or_, select, update

from rmctl.store.capacity import fleet_rooms
from rmctl.store.capacity.fleet_rooms import Room
from rmctl.store.db import meta
from rmctl.store.db.tables import allocations, daily_costs, machines, pool_usage
from rmctl.store.db.transaction import Tx

SAMPLE_SECONDS = 900
DAY_SECONDS = 86_400
USAGE_DAYS = 31
COST_DAYS = 92
CHARGED = "charged"
"""In `meta`: the time up to which machines are in `daily_costs`."""
IDLE = ""
"""In place of a project, for machines that nobody claims."""


class Account(NamedTuple):
    pool: str
    tier: str
    project: str


class Share(NamedTuple):
    """The part of a machine's price that one project causes. `per_hour` is None if the price is not known."""

    node: str
    account: Account
    per_hour: float | None
    ordered_at: float


def record(tx: Tx) -> None:
    """Note the present usage, add the cost since the last call, and drop old rows. Any server may call it any time."""
    _record_pools(tx)
    _charge_machines(tx)


def _record_pools(tx: Tx) -> None:
    at = int(tx.now // SAMPLE_SECONDS) * SAMPLE_SECONDS
    known = {row.pool: row for row in tx.execute(select(pool_usage).where(pool_usage.c.at == at))}
    for pool, rooms in fleet_rooms.of_pools(tx).items():
        room, row = rooms.get("vcpu", Room()), known.get(pool)
        if row is None:
            tx.write(
                insert(pool_usage).values(at=at, pool=pool, capacity_milli=room.capacity, claimed_milli=room.claimed)
            )
        elif room.capacity > row.capacity_milli or room.claimed > row.claimed_milli:
            tx.write(
                update(pool_usage)
                .where(pool_usage.c.at == at, pool_usage.c.pool == pool)
                .values(
                    capacity_milli=max(room.capacity, row.capacity_milli),
                    claimed_milli=max(room.claimed, row.claimed_milli),
                )
            )
    if not known:
        tx.write(delete(pool_usage).where(pool_usage.c.at < at - USAGE_DAYS * DAY_SECONDS))
        tx.write(delete(daily_costs).where(daily_costs.c.day < at - COST_DAYS * DAY_SECONDS))


def _charge_machines(tx: Tx) -> None:
    """A machine that exists has existed since its order, so the time without a server is charged too.

    After the clock was set back, nothing is charged until it has caught up: no time counts twice.
    """
    since = max(meta.find(tx, CHARGED) or 0.0, tx.now - COST_DAYS * DAY_SECONDS)
    due: defaultdict[tuple[int, Account], float] = defaultdict(float)
    for share in list_shares(tx):
        for day, hours in _hours_by_day(max(since, share.ordered_at), tx.now):
            due[day, share.account] += (share.per_hour or 0.0) * hours
    for (day, account), cost in due.items():
        key = {"day": day, **account._asdict()}
        if not tx.write(update(daily_costs).filter_by(**key).values(cost=daily_costs.c.cost + cost)).rowcount:
            tx.write(insert(daily_costs).values(**key, cost=cost))
    if due:
        meta.put(tx, CHARGED, tx.now)


def _hours_by_day(start: float, end: float) -> Iterator[tuple[int, float]]:
    while start < end:
        day = day_of(start)
        until = min(end, day + DAY_SECONDS)
        yield day, (until - start) / 3600
        start = until


def day_of(at: float) -> int:
    """The start of the day, in unix seconds."""
    return int(at // DAY_SECONDS) * DAY_SECONDS


def list_shares(tx: Tx) -> tuple[Share, ...]:
    """The price of each machine, split among projects by the vCPU that they claim on it now.

    Node services do not count, and jobs in a reservation count as that reservation.
    """
    claim = allocations.c
    claimed = (
        select(claim.node, claim.owner_project, func.sum(claim.capacity_milli))
        .where(claim.node.in_(select(machines.c.node)), claim.service == 0, claim.inside.is_(None))
        .where(or_(claim.starts_at.is_(None), claim.starts_at <= tx.now))
        .where(or_(claim.ends_at.is_(None), claim.ends_at > tx.now))
        .group_by(claim.node, claim.owner_project)
    )
    weights: dict[str, dict[str, int]] = {}
    for node, project, milli in tx.execute(claimed):
        weights.setdefault(node, {})[project] = max(1, int(milli))  # a claim may be of devices alone
    found = []
    for machine in tx.execute(select(machines).order_by(machines.c.node)):
        projects = weights.get(machine.node, {IDLE: 1})
        for project, weight in sorted(projects.items()):
            price = None if machine.price is None else machine.price * weight / sum(projects.values())
            found.append(Share(machine.node, Account(machine.pool, machine.tier, project), price, machine.ordered_at))
    return tuple(found)


def costs_by_account(tx: Tx, since: int) -> Mapping[Account, float]:
    account = (daily_costs.c.pool, daily_costs.c.tier, daily_costs.c.project)
    summed = select(*account, func.sum(daily_costs.c.cost)).where(daily_costs.c.day >= since).group_by(*account)
    return {Account(pool, tier, project): cost for pool, tier, project, cost in tx.execute(summed)}


def costs_by_day(tx: Tx, since: int) -> Mapping[int, float]:
    day = daily_costs.c.day
    summed = select(day, func.sum(daily_costs.c.cost).label("cost")).where(day >= since).group_by(day)
    return {row.day: row.cost for row in tx.execute(summed)}


def peaks(tx: Tx, step_seconds: int, steps: int, pool: str | None = None) -> Mapping[str, list[Room]]:
    """By pool, the most vCPU in each of the last steps, the present one last. A step without a record is empty."""
    end = (int(tx.now // step_seconds) + 1) * step_seconds
    start, at = end - steps * step_seconds, pool_usage.c.at
    inside = select(pool_usage, ((at - start) // step_seconds).label("step")).where(at >= start, at < end)
    row = (inside if pool is None else inside.where(pool_usage.c.pool == pool)).subquery().c
    most = select(row.pool, row.step, func.max(row.capacity_milli), func.max(row.claimed_milli))
    found: dict[str, list[Room]] = {}
    for name, step, capacity, claimed in tx.execute(most.group_by(row.pool, row.step)):
        found.setdefault(name, [Room()] * steps)[step] = Room(capacity, claimed)
    return found
