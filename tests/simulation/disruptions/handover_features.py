"""A `web` that hands its position over when it is moved or updated, for the `handover` group."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.workloads.features import Feature, register

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []


@register(TRAITS, 1.0)
def handover(mix: Mix) -> None:
    mix.web["migrationStrategy"] = "handover"


@register(ACTIONS, 3)
def hand_over(mix: Mix) -> None:
    """Drain a node of `web` or update it, and give the handover some time before the next action."""
    if (running := mix.pick_process(entry="web")) is not None and mix.pick(True, False):
        mix.movers.drain([running[0].name])
        mix.later(lambda: mix.movers.uncordon(running[0].name), seconds=20.0)
    else:
        mix.release()
    mix.world.scheduler.sleep(mix.pick(1.0, 6.0, 12.0))
