"""The job fields that 0.4.0 converted differently."""

from __future__ import annotations

from enum import Enum
from typing import Any, NamedTuple

from rmctl.resources.canonical_json import Document


class Correction(Enum):
    """Each value says what happens without the correction."""

    HEALTH_CHECK = "a service that does not become healthy is stopped"
    DEPENDENCY = "a failed dependency keeps a service down"
    RESTARTS = "a restart policy may give up earlier than the file says"
    CAPACITY = "each service reserves 0.1 vCPU"


class FormerValue(NamedTuple):
    """`field` is a dotted path within the job's entry. `value` is None if the field was not set."""

    correction: Correction
    job: str
    field: str
    value: object

    def is_in(self, entry: Document) -> bool:
        value: Any = entry
        for key in self.field.split("."):
            value = (value or {}).get(key)
        return bool(value == self.value)

    def restore(self, entry: Document) -> None:
        *parents, last = self.field.split(".")
        for key in parents:
            entry = entry[key]
        if self.value is None:
            entry.pop(last, None)
        else:
            entry[last] = self.value
