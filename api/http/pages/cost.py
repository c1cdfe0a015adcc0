"""The cost page: the hourly and accumulated cost of cloud instances, by pool, tier and project."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from rmctl.api.http.pages.parts.entries import read_resources
from rmctl.api.http.summary import counted
from rmctl.controllers.fleet.status_index import StatusSnapshot
from rmctl.store import resources
from rmctl.store.capacity import usage
from rmctl.store.capacity.usage import DAY_SECONDS, IDLE, Account, Share
from rmctl.store.db.transaction import Tx

CHART_DAYS = 30
MAX_IDLE = 20


class CostTotal(NamedTuple):
    """A cost total. `per_hour` is the current rate; `today` and `month` are accumulated costs."""

    name: str
    machines: int
    per_hour: float
    today: float
    month: float


class SpendingLimit(NamedTuple):
    pool: str
    per_hour: float
    limit: float
    percent: int


class DailyCost(NamedTuple):
    date: str
    cost: float


class IdleInstance(NamedTuple):
    """An instance with no jobs. `since` is 0 if unknown."""

    node: str
    instance_type: str
    per_hour: float | None
    since: float
    message: str


class Cost(NamedTuple):
    """The cost page's data.

    `unpriced` is the number of instances with no known price, which are counted as free. The cost of idle instances is
    attributed to a pseudo-project.
    """

    sentence: str
    total: CostTotal
    unpriced: int
    limits: tuple[SpendingLimit, ...]
    days: tuple[DailyCost, ...]
    tiers: tuple[CostTotal, ...]
    projects: tuple[CostTotal, ...]
    idle: tuple[IdleInstance, ...]
    more_idle: int


class Charges(NamedTuple):
    shares: Sequence[Share]
    today: Mapping[Account, float]
    month: Mapping[Account, float]

    def total_for(self, name: str, name_of: Callable[[Account], str]) -> CostTotal:
        shares = [share for share in self.shares if name_of(share.account) == name]
        today, month = (
            sum(cost for account, cost in costs.items() if name_of(account) == name)
            for costs in (self.today, self.month)
        )
        return CostTotal(
            name, len({share.node for share in shares}), sum(share.per_hour or 0.0 for share in shares), today, month
        )

    def totals(self, name_of: Callable[[Account], str]) -> tuple[CostTotal, ...]:
        names = {*map(name_of, self.month), *(name_of(share.account) for share in self.shares)}
        return tuple(self.total_for(name, name_of) for name in sorted(names, key=lambda name: (name == IDLE, name)))


def cost(tx: Tx, lines: StatusSnapshot) -> Cost:
    today, shares = usage.day_of(tx.now), usage.list_shares(tx)
    month = today - (datetime.fromtimestamp(today, UTC).day - 1) * DAY_SECONDS
    charges = Charges(shares, usage.costs_by_account(tx, today), usage.costs_by_account(tx, month))
    total = charges.total_for("all", lambda _account: "all")
    unpriced = len({share.node for share in shares if share.per_hour is None})
    idle = sorted(
        (share for share in shares if share.account.project == IDLE), key=lambda share: -(share.per_hour or 0.0)
    )
    return Cost(
        _headline(total, unpriced),
        total,
        unpriced,
        _limits(tx, charges),
        _days(tx, today),
        charges.totals(lambda account: f"{account.pool}/{account.tier}"),
        charges.totals(lambda account: account.project),
        _idle(tx, lines, idle[:MAX_IDLE]),
        max(0, len(idle) - MAX_IDLE),
    )


def _headline(total: CostTotal, unpriced: int) -> str:
    if not total.machines:
        return "No cloud instances are running."
    machines = counted(total.machines, "cloud instance costs", "cloud instances cost")
    return f"{machines} {'at least ' if unpriced else ''}{total.per_hour:,.2f} per hour."


def _limits(tx: Tx, charges: Charges) -> tuple[SpendingLimit, ...]:
    limits = []
    for pool in resources.list_all(tx, "pool"):
        limit = pool.spec.limits.spend_per_hour
        if limit is not None:
            price = charges.total_for(pool.name, lambda account: account.pool).per_hour
            limits.append(SpendingLimit(pool.name, price, limit, round(price / limit * 100) if limit else 100))
    return tuple(limits)


def _days(tx: Tx, today: int) -> tuple[DailyCost, ...]:
    days = range(today - (CHART_DAYS - 1) * DAY_SECONDS, today + 1, DAY_SECONDS)
    costs = usage.costs_by_day(tx, days[0])
    return tuple(DailyCost(datetime.fromtimestamp(day, UTC).date().isoformat(), costs.get(day, 0.0)) for day in days)


def _idle(tx: Tx, lines: StatusSnapshot, shares: Sequence[Share]) -> tuple[IdleInstance, ...]:
    nodes, prices = (
        {line.stored_name: line for line in lines.of("node")},
        {share.node: share.per_hour for share in shares},
    )
    return tuple(
        IdleInstance(
            node.name, node.status.instance_type or "", prices[node.name], node.status.idle_since or 0.0, line.message
        )
        for line, node in read_resources(tx, (nodes[name] for name in prices if name in nodes))
    )
