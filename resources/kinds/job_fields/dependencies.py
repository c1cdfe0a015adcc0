"""The `after` field of a job entry: the entries that must reach a goal before the job starts."""

from __future__ import annotations

from typing import Annotated, Literal, NamedTuple

from pydantic import AfterValidator, BeforeValidator

from rmctl.resources.bounded_validation import SizeLimit
from rmctl.resources.model import Text
from rmctl.resources.names import MAX_DEPENDENCIES, label_problem

Goal = Literal["ready", "completed", "ended", "settled"]
START_GOALS: tuple[Goal, ...] = ("ready", "settled")
"""The goals that a dependency reaches while it is running."""
GOAL_VERBS: dict[Goal, str] = {"ready": "be ready", "completed": "complete", "ended": "end", "settled": "be ready"}
"""Completes the phrase "is waiting for JOB to …"."""


class EntryKey(NamedTuple):
    """A job entry within a project."""

    bundle: str
    entry: str

    @classmethod
    def parse(cls, name: str, own_bundle: str) -> EntryKey:
        """Resolve a key of `after`, which is JOB or BUNDLE/JOB."""
        bundle, _, entry = name.rpartition("/")
        return cls(bundle or own_bundle, entry)

    def relative_to(self, bundle: str) -> str:
        return self.entry if self.bundle == bundle else f"{self.bundle}/{self.entry}"


def _mapping(value: object) -> object:
    names = [value] if isinstance(value, str) else value
    if isinstance(names, list) and names and isinstance(names[0], str):
        raise ValueError(f"expected a map from job to ready, completed or ended, such as {{{names[0]}: completed}}")
    return value


def _names(value: dict[str, Goal]) -> dict[str, Goal]:
    if len(value) > MAX_DEPENDENCIES:
        raise ValueError(f"must have at most {MAX_DEPENDENCIES} entries, got {len(value)}")
    for name in value:
        parts = name.split("/")
        if len(parts) > 2 or any(map(label_problem, parts)):
            raise ValueError(f'"{name}" must be JOB or BUNDLE/JOB')
    return value


After = Annotated[dict[Text, Goal], SizeLimit(MAX_DEPENDENCIES), BeforeValidator(_mapping), AfterValidator(_names)]
