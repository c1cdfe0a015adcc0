"""An `endDateTime` that is moved, reached and undone, for the `end_times` group."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from rmctl.resources.durations import HOUR
from rmctl.resources.instants import rfc3339
from tests.simulation.model import undoing
from tests.simulation.workloads import features
from tests.simulation.workloads.features import Feature, register
from tests.simulation.workloads.mix import BUNDLE

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []
NEVER_SECONDS = 1000 * HOUR
"""Beyond the end of any run."""


@register(TRAITS, 1.0)
def end_time(mix: Mix) -> None:
    mix.pick(mix.bundle, mix.web)["endDateTime"] = rfc3339(mix.world.scheduler.now + NEVER_SECONDS)


def _move_end(mix: Mix, seconds: float) -> None:
    """The run does not settle before a near end has passed."""
    holder = mix.web if "endDateTime" in mix.web else mix.bundle
    holder["endDateTime"] = rfc3339(mix.world.scheduler.now + seconds)
    mix.world.counts["ends"] += 1
    if seconds < NEVER_SECONDS:
        mix.world.run_fault("end", partial(mix.world.scheduler.sleep, seconds))


@register(ACTIONS, 3)
def end_soon(mix: Mix) -> None:
    """The end may be postponed again, before or after it has passed."""
    _move_end(mix, mix.pick(2.0, 8.0, 25.0))
    mix.apply()
    if mix.pick(True, True, False):
        mix.world.scheduler.sleep(mix.pick(1.0, 6.0, 14.0))
        _move_end(mix, NEVER_SECONDS)
        mix.apply()


@register(ACTIONS, 3)
def extend_and_undo(mix: Mix) -> None:
    """One write postpones the end and breaks the release, which is then undone."""
    _move_end(mix, mix.pick(8.0, 20.0, NEVER_SECONDS))
    mix.apply()
    mix.world.scheduler.sleep(3.0)
    good = mix.web["parameters"]
    _move_end(mix, NEVER_SECONDS)
    features.bad_update(mix)
    mix.world.scheduler.sleep(mix.pick(1.0, 4.0, 10.0))
    mix.world.client.write(partial(undoing.undo, BUNDLE))
    mix.web["parameters"] = good
