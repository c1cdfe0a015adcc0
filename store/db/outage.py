"""Tracks since when a server has been unable to write, in memory, because nothing can be stored meanwhile."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.store.environment import Environment
from rmctl.store.errors import Full

QUIET_SECONDS = 3.0
"""How long no write may fail before a disk stops counting as full, because small writes can fit into free pages."""


class WriteOutage(NamedTuple):
    """`since` is the Unix time of the first failed write, and `error` is the latest one's message."""

    since: float
    error: str
    is_disk_full: bool


class OutageTracker:
    """The writer records its results here. Any thread may call `find`."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self._latest: WriteOutage | None = None
        self._quiet_at = 0.0
        self.is_failing = False
        """Whether no change has been committed since the last failure."""

    def find(self) -> WriteOutage | None:
        if self._latest is not None and (self.is_failing or self._environment.monotonic() < self._quiet_at):
            return self._latest
        return None

    def record_failure(self, error: BaseException) -> None:
        ongoing, is_disk_full = self.find(), isinstance(error, Full)
        since = self._environment.now() if ongoing is None else ongoing.since
        self._latest = WriteOutage(since, str(error), is_disk_full)
        self._quiet_at = self._environment.monotonic() + (QUIET_SECONDS if is_disk_full else 0.0)
        self.is_failing = True

    def record_success(self) -> None:
        self.is_failing = False
