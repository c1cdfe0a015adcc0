"""The results that `reconcile` can return."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

from rmctl.resources.conditions import Condition, custom_condition

Truth = Literal["True", "False", "Unknown"]


class Keep:
    """The sentinel default for `status`, which leaves the status unchanged."""

    def __repr__(self) -> str:
        return "KEEP"


KEEP = Keep()


@dataclass(frozen=True)
class Result:
    """The result of a reconcile.

    `after` is the requeue delay in seconds, or None if the resource is settled. Setting `finalizers` to None leaves the
    finalizers unchanged, whereas setting `status` to None clears the status.
    """

    after: float | None = None
    status: Any = KEEP
    conditions: tuple[Condition, ...] = ()
    finalizers: tuple[str, ...] | None = None


def settled(
    status: Any = KEEP, *, conditions: Sequence[Condition] = (), finalizers: Sequence[str] | None = None
) -> Result:
    """Do not reconcile again until something changes."""
    return Result(None, status, _conditions(conditions), _finalizers(finalizers))


def requeue_after(
    seconds: float,
    status: Any = KEEP,
    *,
    conditions: Sequence[Condition] = (),
    finalizers: Sequence[str] | None = None,
) -> Result:
    """Reconcile again after `seconds`, or sooner on a change. Raises ValueError if `seconds` is negative."""
    if not isinstance(seconds, int | float) or not 0 <= seconds < float("inf"):
        raise ValueError(f"requeue_after: expected seconds >= 0, got {seconds}")
    return Result(float(seconds), status, _conditions(conditions), _finalizers(finalizers))


def _conditions(conditions: Any) -> tuple[Condition, ...]:
    if not isinstance(conditions, list | tuple) or not all(isinstance(item, Condition) for item in conditions):
        raise TypeError("conditions: expected a list of condition_true, condition_false or condition_unknown values")
    return tuple(conditions)


def _finalizers(finalizers: Any) -> tuple[str, ...] | None:
    if finalizers is None:
        return None
    if isinstance(finalizers, str) or not all(isinstance(name, str) for name in finalizers):
        raise TypeError("finalizers: expected a list of strings")
    return tuple(finalizers)


def condition_true(type_: str, reason: str, message: str = "") -> Condition:
    return custom_condition(type_, True, reason, message)


def condition_false(type_: str, reason: str, message: str = "") -> Condition:
    return custom_condition(type_, False, reason, message)


def condition_unknown(type_: str, reason: str, message: str = "") -> Condition:
    return custom_condition(type_, None, reason, message)
