"""The `planner` workload: `improvements` with few obstacles, and with work for one reason, which the seed selects."""

from __future__ import annotations

import sys
from copy import deepcopy
from functools import partial
from typing import TYPE_CHECKING

from tests.simulation.model.hardware import LARGE, SMALL
from tests.simulation.planning import improvement_mix, tier_rollout_laws
from tests.simulation.planning.improvement_mix import REASONS, ImprovementMix
from tests.simulation.planning.replacement_preview_laws import check_previewed_cost
from tests.simulation.workloads.features import register

if TYPE_CHECKING:
    from tests.simulation.world import World

HARMLESS = {"spot", "several_types", "cheaper_type", "subnets", "labels", "overlap", "spares", "interference"}
"""The traits that rarely keep a job from moving."""
TRAITS = [trait for trait in improvement_mix.TRAITS if trait.name in HARMLESS]
ACTIONS = [action for action in improvement_mix.ACTIONS if action.apply.__module__ == improvement_mix.__name__]
ACTIONS = [action for action in ACTIONS if action.name != "end"]  # it would often end the jobs that are meant to move


class PlannerMix(ImprovementMix):
    """Any five consecutive seeds cover all reasons but `spot`, whose work is a trait in `tier_rollout_laws`."""

    features = sys.modules[__name__]

    def __init__(self, world: World) -> None:
        reason = REASONS[world.seed % len(REASONS)]
        super().__init__(world)
        improvement_mix.movable_web(self)
        WORK[reason](self)
        self.disruption["improve"] = sorted({reason, *self.disruption["improve"]})
        self.pool["tiers"] += [tier for tier in self.tiers if tier not in self.pool["tiers"]]
        if "priced_change" in self.traits:
            self.finales.append(partial(_change_tiers, self))
        tier_rollout_laws.draw(self)


def _crowded_members(mix: PlannerMix) -> None:
    mix.cordoned = ("node-b",)
    mix.add_bundle(mix.small, 0.25, count=2, migrationStrategy="overlap")
    mix.later(partial(mix.cordon, cordoned=False), seconds=8.0)


def _half_empty_instances(mix: PlannerMix) -> None:
    mix.cordoned = ("node-a", "node-b")
    for _ in range(2):
        mix.add_bundle(mix.fillers, 3)
        mix.add_bundle(mix.small, 1, **mix.pick({"movable": True}, {"migrationStrategy": "overlap"}))


def _outdated_instances(mix: PlannerMix) -> None:
    _half_empty_instances(mix)
    mix.later(partial(improvement_mix.outdate_every_tier, mix), seconds=12.0)


def _free_machines(mix: PlannerMix) -> None:
    _half_empty_instances(mix)
    mix.later(partial(mix.cordon, cordoned=False), seconds=12.0)


WORK = {
    "separate": _crowded_members,
    "outdated": _outdated_instances,
    "makeRoom": improvement_mix.scattered_gpus,
    "return": _free_machines,
    "consolidate": _half_empty_instances,
}


@register(TRAITS, 0.6)
def priced_change(_mix: PlannerMix) -> None:
    """Once the planner has stopped, a change of the tiers is previewed, and then applied."""


def _change_tiers(mix: PlannerMix) -> None:
    tiers = deepcopy(mix.pool["tiers"])
    for tier in (tier for tier in tiers if "machine" in tier):
        tier["machine"]["labels"] = {**tier["machine"].get("labels", {}), "version": str(mix.next_version())}
        if "maxNodes" not in tier:
            tier.update(mix.pick({}, {}, {"maxNodes": mix.pick(1, 2)}))
            types = mix.pick([LARGE], [SMALL, LARGE], [LARGE, SMALL])
            tier["candidateInstanceTypes"] = [each.declaration for each in types]
    improve = sorted({"outdated", *mix.disruption["improve"]})
    check_previewed_cost(mix, {"tiers": tiers, "disruption": mix.disruption | {"improve": improve}})
