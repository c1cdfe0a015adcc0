"""Caches expensive results from a dry run, so that the real write blocks the store's writer only briefly."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from typing import Any, NamedTuple, TypeVar, cast

from rmctl.controllers.admission.lookups import Lookups

T = TypeVar("T")
Reads = dict[tuple[str, tuple[Hashable, ...]], object]
"""The result of each lookup, keyed by method and arguments."""


class _Entry(NamedTuple):
    inputs: object
    reads: Reads
    result: Any


class Memo:
    """A per-request cache. A result is reused only if its inputs and all of its lookups are unchanged."""

    def __init__(self) -> None:
        self._entries: dict[Hashable, _Entry] = {}

    def get_or_compute(self, key: Hashable, inputs: object, lookups: Lookups, compute: Callable[[Lookups], T]) -> T:
        """Return the cached result, or call `compute`. Do not modify the result. Exceptions are not cached."""
        entry = self._entries.get(key)
        if entry is None or entry.inputs != inputs or not _reads_unchanged(entry.reads, lookups):
            recorder = _Recorder(lookups)
            entry = self._entries[key] = _Entry(inputs, recorder.reads, compute(cast("Lookups", recorder)))
        return cast("T", entry.result)

    def is_valid(self, key: Hashable, lookups: Lookups) -> bool:
        """Return True if the lookups behind a cached result are unchanged, or if `key` is not cached."""
        entry = self._entries.get(key)
        return entry is None or _reads_unchanged(entry.reads, lookups)


def _reads_unchanged(reads: Reads, lookups: Lookups) -> bool:
    return all(getattr(lookups, method)(*arguments) == result for (method, arguments), result in reads.items())


class _Recorder:
    """Proxies every `Lookups` method, so that newly added lookups are recorded automatically."""

    def __init__(self, lookups: Lookups) -> None:
        self._lookups = lookups
        self.reads: Reads = {}

    def __getattr__(self, method: str) -> Callable[..., object]:
        def record(*arguments: Hashable) -> object:
            if (method, arguments) not in self.reads:
                self.reads[method, arguments] = getattr(self._lookups, method)(*arguments)
            return self.reads[method, arguments]

        return record
