"""Jobs with a time limit, for the `batch` profile."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.workloads.features import Feature, register

if TYPE_CHECKING:
    from tests.simulation.workloads.mix import Mix

TRAITS: list[Feature] = []
ACTIONS: list[Feature] = []


@register(TRAITS, 0.3)
def time_limit(mix: Mix) -> None:
    """The job either finishes within its limit or runs into it. With no grace period, it outlives its estimated end."""
    limits = {"timeLimitSeconds": mix.pick(4, 12), "stopGraceSeconds": mix.pick(0, 3)}
    mix.updated.append(mix.add_entry("limited", parameters={"exits": mix.pick(8, 100), "code": 0}, **limits))
