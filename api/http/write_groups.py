"""Groups the small writes of concurrent requests, so that they share a thread, a commit and a round of reconciles."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from typing import Any, Generic, TypeVar

from rmctl.api.agents.batching import SharedWrites
from rmctl.store.db.transaction import Tx
from rmctl.store.queue import BULK_AFTER

T = TypeVar("T")
Write = Callable[[Tx], Any]
MAX_GROUP_SIZE = BULK_AFTER
"""A larger group of single writes would count as a large apply."""
LINGER_MIN_CLIENTS = 4
LINGER_SECONDS_PER_CLIENT = 0.004
"""Enough for the event loop to send a response and read the client's next request."""
MAX_LINGER_SECONDS = 0.03


class WriteGroups(SharedWrites[T, Any]):
    """Commits one group at a time. A write that arrives at an idle server is committed without waiting.

    A busy client sends its next request as soon as it has a response. Without a wait after each commit, such clients
    would split into two groups that take turns, and every commit and reconcile would cover only half of them.
    """

    def __init__(self, write_all: Callable[[list[T]], Awaitable[Sequence[Any]]]) -> None:
        super().__init__(write_all, MAX_GROUP_SIZE)
        self._task: asyncio.Task[None] | None = None
        self._clients = 0
        self._is_writing = False
        self._gathered = asyncio.Event()

    @property
    def is_idle(self) -> bool:
        return not self._pending and not self._is_writing

    def store(self, value: T) -> Awaitable[Any]:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self.run())
        result = super().store(value)
        if len(self._pending) >= self._clients:
            self._gathered.set()
        return result

    async def _resolve(self, batch: list[tuple[T, asyncio.Future[Any]]]) -> None:
        self._is_writing = True
        await super()._resolve(batch)
        self._is_writing = False
        self._clients = min(len(batch) + len(self._pending), MAX_GROUP_SIZE)
        if self._clients >= LINGER_MIN_CLIENTS and len(self._pending) < self._clients:
            self._gathered.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(min(len(batch) * LINGER_SECONDS_PER_CLIENT, MAX_LINGER_SECONDS)):
                    await self._gathered.wait()

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()


class KeyedGroups(Generic[T]):
    """Separate groups for up to `max_keys` keys. A new key replaces the oldest idle one."""

    def __init__(self, write_all: Callable[[list[T]], Awaitable[Sequence[Any]]], max_keys: int) -> None:
        self._write_all = write_all
        self._max_keys = max_keys
        self._groups: dict[Hashable, WriteGroups[T]] = {}

    def find(self, key: Hashable) -> WriteGroups[T] | None:
        """Return the key's groups, to be used before the next `await`, or None if too many other keys are busy."""
        if key not in self._groups:
            if len(self._groups) >= self._max_keys:
                idle = next((other for other, groups in self._groups.items() if groups.is_idle), None)
                if idle is None:
                    return None
                self._groups.pop(idle).close()
            self._groups[key] = WriteGroups(self._write_all)
        return self._groups[key]

    def close(self) -> None:
        for groups in self._groups.values():
            groups.close()
