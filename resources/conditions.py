"""Status conditions, and how a new list of them is merged with the previous one."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Literal

from rmctl.resources.model import Frozen, Instant

Truth = Literal["True", "False", "Unknown"]
COMPLETED = "Completed"
"""The Ready reason of a job that has completed, and of a bundle whose jobs all have."""


class Condition(Frozen):
    """One aspect of a resource's state.

    The controller sets type, status, reason and message. The other fields are filled in at commit time.
    """

    type: str
    """The aspect that the condition reports, such as `Ready`. Unique within the list."""
    status: Truth
    """Whether the condition holds."""
    reason: str
    """A machine-readable PascalCase identifier for the cause of the status."""
    message: str = ""
    """A human-readable explanation of the status. Its wording may change between releases."""
    observed_generation: int = 0
    """The `metadata.generation` that the condition is based on."""
    last_transition_time: Instant = 0.0
    """When `status` last changed."""


@lru_cache(1024)
def condition(type_: str, truth: bool | None, reason: str, message: str = "") -> Condition:
    """Build a condition. A `truth` of None gives the status Unknown."""
    status: Truth = "Unknown" if truth is None else "True" if truth else "False"
    return Condition(type=type_, status=status, reason=reason, message=message)


def complete_condition(ready: Condition) -> Condition | None:
    """Return the Complete condition that accompanies a job's or bundle's Ready condition, if it has completed."""
    return condition("Complete", True, COMPLETED, ready.message) if ready.reason == COMPLETED else None


def find(conditions: Iterable[Condition], type_: str) -> Condition | None:
    """Return the condition of this type, or None."""
    for candidate in conditions:
        if candidate.type == type_:
            return candidate
    return None


def merge(old: Sequence[Condition], new: Sequence[Condition], *, generation: int, now: float) -> tuple[Condition, ...]:
    """Return the new conditions with their generation and transition time set.

    The transition time changes only when the status does. Raises ValueError for a duplicate type, or an empty type or
    reason.
    """
    before = {c.type: c for c in old}
    merged: dict[str, Condition] = {}
    for c in new:
        if c.type in merged or not c.type or not c.reason:
            raise ValueError(f"condition {c.type or '(no type)'}: duplicate type, or missing type or reason")
        previous = before.get(c.type)
        if previous and (previous.status, previous.reason, previous.message, previous.observed_generation) == (
            c.status, c.reason, c.message, generation,
        ):  # fmt: skip
            merged[c.type] = previous
            continue
        since = previous.last_transition_time if previous and previous.status == c.status else now
        merged[c.type] = c.model_copy(update={"observed_generation": generation, "last_transition_time": since})
    return tuple(merged.values())
