"""The six promises, each named for the harm that breaks it.

A check reports one with `world.fail(DataLost(...))`, which ends the run. Plain text reports any other law. A module
that checks a promise may import no controller's rule, because it would share that rule's mistakes.
"""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Harm:
    text: str

    def __str__(self) -> str:
        return f"{type(self).__name__}: {self.text}"


class DataLost(Harm):
    """An acknowledged write is gone, or a job runs without it."""


class RanTwice(Harm):
    """Work or an external effect is repeated, or has two instances where only one is allowed."""


class WrongStop(Harm):
    """A healthy job is stopped without a cause that its user has accepted."""


class LimitPassed(Harm):
    """A limit on capacity, spending or access is exceeded."""


class FalseGreen(Harm):
    """Something is called healthy or successful, but the machines disagree."""


class NotServing(Harm):
    """Something stays down after every fault has healed."""
