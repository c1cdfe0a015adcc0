"""Lets a request stop waiting for a write while the shared database is not responding."""

from __future__ import annotations

import asyncio
from typing import TypeVar

from rmctl.store.errors import OutcomeUnknown
from rmctl.store.store import Store

T = TypeVar("T")
CHECK_SECONDS = 0.5


async def await_write(store: Store, write: asyncio.Future[T]) -> T:
    """The result of a write that runs in a thread. Raises OutcomeUnknown.

    The thread goes on until the database tells it whether the commit was stored, so the server's memory stays right.
    A write that was not attempted fails by itself when writes are suspended; it gets one more interval to do so.
    """
    if not store.server:
        return await write
    try:
        while True:
            cause = store.write_problem if store.writes_suspended else ""
            await asyncio.wait({write}, timeout=CHECK_SECONDS)
            if write.done():
                return write.result()
            if cause and store.writes_suspended:
                raise OutcomeUnknown(cause)
    finally:
        write.cancel()
