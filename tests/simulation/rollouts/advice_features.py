"""Following the command that a halted rollout suggests, for the `advice` group. advice_mix.py checks its outcome."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.api.http.problems import Problem
from rmctl.resources import conditions
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation.rollouts.advice_mix import SUGGESTED_UNDO, run_undo_command
from tests.simulation.workloads.features import Feature, register
from tests.simulation.workloads.mix import BUNDLE

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

ACTIONS: list[Feature] = []
MAX_POLLS = 20


@register(ACTIONS, 2)
def follow_advice(mix: Mix) -> None:
    """The command is accepted, and takes the broken version out of the spec."""
    world, good = mix.world, mix.web["parameters"]
    mix.release({"exits": 0.5})
    broken = mix.web["parameters"]

    def follow(tx: Tx) -> bool:
        bundle = resources.find(tx, BUNDLE)
        if bundle is None or bundle.deleting or bundle.status.observed_generation != bundle.generation:
            return False
        stalled = conditions.find(bundle.status.conditions, "Stalled")
        is_halted = stalled is not None and (stalled.status, stalled.reason) == ("True", "RolloutFailed")
        if not is_halted or (suggested := SUGGESTED_UNDO.search(stalled.message)) is None:
            return False
        try:
            run_undo_command(suggested[1], tx)
        except Problem as problem:
            world.fail(f"`{suggested[1]}` is refused: {problem.message}")
        if any(entry.parameters == broken for entry in resources.get(tx, BUNDLE).spec.jobs):
            world.fail(f"`{suggested[1]}` leaves the broken version in {BUNDLE}")
        world.counts["undos as advised"] += 1
        return True

    for _ in range(MAX_POLLS):
        world.scheduler.sleep(3.0)
        if world.client.write(follow) is True:
            break
    mix.web["parameters"] = good
