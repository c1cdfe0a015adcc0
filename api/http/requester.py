"""The user and the connection behind the current request, for work that is shared fairly or can be abandoned."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import NamedTuple, TypeVar

from starlette.requests import ClientDisconnect
from starlette.types import Receive

from rmctl.store.errors import StoreError

T = TypeVar("T")


class Requester(NamedTuple):
    user: str
    receive: Receive


_current: ContextVar[Requester | None] = ContextVar("requester", default=None)


@contextmanager
def on_behalf_of(requester: Requester) -> Iterator[None]:
    token = _current.set(requester)
    try:
        yield
    finally:
        _current.reset(token)


def current_user() -> str:
    """Return an empty string for the server's own work."""
    requester = _current.get()
    return "" if requester is None else requester.user


async def while_connected(work: Awaitable[T]) -> T:
    """Await `work`, or cancel it and raise ClientDisconnect if the caller hangs up. An unread body is discarded."""
    if (requester := _current.get()) is None:
        return await work
    result, hangup = asyncio.ensure_future(work), asyncio.ensure_future(_wait_for_hangup(requester.receive))
    try:
        await asyncio.wait((result, hangup), return_when=asyncio.FIRST_COMPLETED)
        if result.done():
            return result.result()
        hangup.result()
        raise ClientDisconnect
    finally:
        result.cancel()
        hangup.cancel()


async def _wait_for_hangup(receive: Receive) -> None:
    while True:
        with suppress(StoreError):  # `receive` also rechecks the caller's token at intervals
            if (await receive())["type"] == "http.disconnect":
                return
