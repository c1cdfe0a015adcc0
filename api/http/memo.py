"""Carries the expensive results of a rehearsal over to the real write, which then holds the writer only briefly."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, NamedTuple, TypeVar, cast

from rmctl.controllers.admission import Lookups

T = TypeVar("T")
Reads = dict[tuple[str, tuple[Hashable, ...]], object]
"""The result of each lookup, by method and arguments."""


class _Entry(NamedTuple):
    inputs: object
    reads: Reads
    result: Any


class Memo:
    """The results of one request. A result is reused only if its inputs and every lookup that it made are unchanged."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, _Entry] = {}

    def recall(self, key: Hashable, inputs: object, lookups: Lookups, compute: Callable[[Lookups], T]) -> T:
        """The result of `compute`, which the caller must not modify. Exceptions are not remembered."""
        entry = self._entries.get(key)
        if entry is None or entry.inputs != inputs or not _still_hold(entry.reads, lookups):
            recorder = _Recorder(lookups)
            entry = self._entries[key] = _Entry(inputs, recorder.reads, compute(cast("Lookups", recorder)))
        return cast("T", entry.result)

    def holds(self, key: Hashable, lookups: Lookups) -> bool:
        """Whether the lookups behind a result are unchanged. True if there is no such result."""
        entry = self._entries.get(key)
        return entry is None or _still_hold(entry.reads, lookups)


def _still_hold(reads: Reads, lookups: Lookups) -> bool:
    return all(getattr(lookups, method)(*arguments) == result for (method, arguments), result in reads.items())


class _Recorder:
    """Forwards every method of Lookups, so that a new lookup is recorded without further work."""

    def __init__(self, lookups: Lookups) -> None:
        self._lookups = lookups
        self.reads: Reads = {}

    def __getattr__(self, method: str) -> Callable[..., object]:
        def record(*arguments: Hashable) -> object:
            if (method, arguments) not in self.reads:
                self.reads[method, arguments] = getattr(self._lookups, method)(*arguments)
            return self.reads[method, arguments]

        return record
