"""Previews the instances that a spare pool would launch."""

from __future__ import annotations

from dataclasses import replace

from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.spare_pool.controller import SparePoolController
from rmctl.controllers.kinds.spare_pool.refill import launch_spares
from rmctl.controllers.planning.planned_fleet import PlannedFleet
from rmctl.controllers.planning.reader import PlanReader
from rmctl.resources.kinds.spare_pool import SparePool
from rmctl.store.db.transaction import Tx


def plan_spares(tx: Tx, spares: SparePool, fleet: Fleet, planned: PlannedFleet) -> str:
    """Add an instance to the planned fleet for each spare that the spare pool is missing.

    Returns the reason why some of them cannot be launched, or an empty string if all of them can.
    """
    reader = PlanReader(tx, fleet)
    view = SparePoolController().observe(spares, reader)
    provisioner, nodes = view.provisioner, view.tier_nodes
    if provisioner is not None and (tier := provisioner.pool.spec.elastic_tier) is not None:
        provisioner = replace(provisioner, supply=planned.supply(spares.spec.pool, reader))
        machines = tuple(launch.machine for launch in planned.launches.values())
        nodes += sum((machine.pool, machine.tier) == (spares.spec.pool, tier.name) for machine in machines)
    missing = spares.spec.target_count - sum(spare.effective for spare in view.spares)
    machines, obstacle = launch_spares(spares, spares.status, provisioner, nodes, missing, tx.now)
    for machine in machines:
        assert provisioner is not None
        planned.add(provisioner.pool, machine, reader)
    return "" if obstacle is None else obstacle.message
