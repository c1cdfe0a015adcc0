"""The machines that a spare pool would buy."""

from __future__ import annotations

from dataclasses import replace

from rmctl.controllers.kinds.spare_pool import orders
from rmctl.controllers.kinds.spare_pool.controller import SparePoolController
from rmctl.controllers.planning.purchases import PlannedFleet
from rmctl.controllers.planning.reader import PlanReader
from rmctl.controllers.runtime.fleet import Fleet
from rmctl.resources.kinds.spare_pool import SparePool
from rmctl.store.db.transaction import Tx


def buy_spares(tx: Tx, spares: SparePool, fleet: Fleet, planned: PlannedFleet) -> str:
    """Add the machines for the missing spares to `planned`. Returns why these are fewer than are missing, or ""."""
    reader = PlanReader(tx, fleet)
    view = SparePoolController().observe(spares, reader)
    pool = view.market.pool
    tier = None if pool is None else pool.spec.elastic_tier
    bought = [one.machine for one in planned.purchases.values() if one.machine.pool == spares.spec.pool]
    market = replace(
        view.market,
        machines=view.market.machines + sum(tier is not None and one.tier == tier.name for one in bought),
        supply=planned.supply(spares.spec.pool, reader),
    )
    missing = spares.spec.target_count - sum(one.effective for one in view.spares)
    at_once = orders.MOST_ON_THE_WAY - missing  # the plan shows all of them, though they are ordered in parts
    machines, obstacle = orders.order(spares, spares.status, market, missing, at_once, tx.now)
    for machine in machines:
        assert pool is not None
        planned.add(pool, machine, reader)
    return "" if obstacle is None else obstacle.message
