"""Names a job's attempts, whose numbers alone are ambiguous because each run counts from 1."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

if TYPE_CHECKING:  # the CLI does not load the models
    from rmctl.resources.records.effect import EffectRecord


def generation_of(instance: str) -> int | None:
    """Return the job generation in an instance ID, `UID.GENERATION.ATTEMPT`, or None if the ID has another form."""
    match instance.rsplit(".", 2):
        case [_, generation, attempt] if generation.isdecimal() and attempt.isdecimal():
            return int(generation)
        case _:
            return None


def owner_generations(effects: Iterable[EffectRecord]) -> dict[str, int]:
    """Return the generation of its owner that each instance ran, by ID. Starts before an upgrade have none."""
    starts = (effect.request for effect in effects if "ownerGeneration" in effect.request)
    return {start["instance"]: start["ownerGeneration"] for start in starts}


def describe_attempt(attempt: int | str, owner_generation: int | str | None) -> str:
    """Return a phrase such as `attempt 1 of generation 3`, with the number that `rmctl history` shows."""
    return f"attempt {attempt} of generation {owner_generation}" if owner_generation else f"attempt {attempt}"
