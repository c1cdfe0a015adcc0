"""Writes of many streams, stored together: those that arrive during one write share the next."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, TypeVar

T = TypeVar("T")
R = TypeVar("R")
TRICKLE = 256
"""After a write of fewer values than this, the next one may wait to gather more."""


class SharedWrites(Generic[T, R]):
    """Turns one kind of write of all streams into few commits, in the order of arrival. One task runs `run`."""

    def __init__(
        self, write: Callable[[list[T]], Awaitable[Sequence[R | BaseException]]], most: int, gather_seconds: float = 0.0
    ) -> None:
        """`write` gets up to `most` values, and returns a result or an error for each."""
        self._write = write
        self._most = most
        self._gather_seconds = gather_seconds
        self._waiting: list[tuple[T, asyncio.Future[R]]] = []
        self._arrived = asyncio.Event()

    def store(self, value: T) -> Awaitable[R]:
        """The result, once it is durable. The value is dropped if the caller is cancelled before its turn."""
        done: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._waiting.append((value, done))
        self._arrived.set()
        return done

    async def run(self) -> None:
        """Write until cancelled."""
        written = 0
        while True:
            if not self._waiting:
                self._arrived.clear()
                await self._arrived.wait()
            if written < TRICKLE:
                await asyncio.sleep(self._gather_seconds)
            batch = [(value, done) for value, done in self._waiting[: self._most] if not done.done()]
            del self._waiting[: self._most]
            written = len(batch)
            if batch:
                await self._answer(batch)

    async def _answer(self, batch: list[tuple[T, asyncio.Future[R]]]) -> None:
        try:
            results = await self._write([value for value, _ in batch])
        except Exception as error:  # noqa: BLE001 (raised in each waiting stream)
            results = [error] * len(batch)
        for (_, done), result in zip(batch, results, strict=True):
            if done.done():
                continue
            if isinstance(result, BaseException):
                done.set_exception(result)
            else:
                done.set_result(result)
