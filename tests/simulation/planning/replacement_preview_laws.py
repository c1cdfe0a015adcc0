"""When nothing else changes, the final cost that `plan -f` shows for a change of tiers is what the provider bills."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import HOUR
from rmctl.store import resources
from tests.simulation.model.hardware import TYPES
from tests.support.builders import POOL
from tests.support.previews import preview_replacement

if TYPE_CHECKING:
    from tests.simulation.planning.improvement_mix import ImprovementMix

IDLE_SECONDS = 8.0
"""Long enough for an action to start, and for an idle instance to be terminated."""
PAUSES = (301.0, HOUR + 1)
"""A new instance's proving time, and a moved job's rest."""


def check_previewed_cost(mix: ImprovementMix, change: Document) -> None:
    world, server = mix.world, mix.world.server
    assert server is not None
    earlier = _list_actions(mix)
    with world.committed() as tx:
        document = resources.get(tx, POOL).document | change
    preview = server.call(lambda: preview_replacement(server.store, server.manager.fleet, POOL, document), 60.0)
    before, refusals = _billed_per_hour(mix), mix.cloud.refusals
    mix.update_pool(**change)
    _let_the_planner_finish(mix)
    if mix.cloud.refusals != refusals or any(phase != "done" for *_, phase in _list_actions(mix) - earlier):
        return  # a preview assumes that launches and moves succeed
    world.counts["previewed costs"] += 1
    world.counts["previewed replacements"] += preview["replaced"]
    predicted = preview["perHour"]["before"], preview["perHour"]["after"], preview.get("incomplete")
    if predicted != (billed := (before, _billed_per_hour(mix), None)):
        world.fail(f"the cost before and after a change of tiers: previewed {predicted}, but billed {billed}")


def _let_the_planner_finish(mix: ImprovementMix) -> None:
    pauses = iter(PAUSES)
    while True:
        actions = _list_actions(mix)
        mix.world.scheduler.sleep(IDLE_SECONDS)
        if mix.laws.action is not None or _list_actions(mix) != actions:
            pauses = iter(PAUSES)
        elif (pause := next(pauses, None)) is None:
            return
        else:
            mix.world.scheduler.offset += pause
            mix.world.disturb(IDLE_SECONDS)


def _list_actions(mix: ImprovementMix) -> set[tuple[object, ...]]:
    with mix.world.committed() as tx:
        state = resources.get(tx, POOL).status.improvement
    return {(action.node, action.since, action.phase) for action in (state.history if state else ())}


def _billed_per_hour(mix: ImprovementMix) -> float:
    return sum(TYPES[instance.request.instance_type].price for instance in mix.cloud.live_instances)
