"""Concurrent requests share commits, and each gets its own result."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from rmctl.api.http import write_groups
from rmctl.api.http.threads import Threads
from rmctl.resources.kind import Unresolved
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import AlreadyExists
from rmctl.store.store import Store
from tests.support.builders import a_pool
from tests.support.fake_environment import FakeClock
from tests.support.stores import open_store

pytestmark = pytest.mark.anyio


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Store]:
    """A group waits for its clients indefinitely, so a needless wait would hang the test."""
    monkeypatch.setattr(write_groups, "LINGER_SECONDS_PER_CLIENT", 3600)
    monkeypatch.setattr(write_groups, "MAX_LINGER_SECONDS", 3600)
    with closing(open_store(tmp_path, FakeClock())) as store:
        yield store


def create(name: str, tx: Tx) -> str:
    return resources.create(tx, Ref("pool", name), a_pool()).name


async def test_eight_busy_clients_share_every_commit(store: Store) -> None:
    async def client(number: int) -> list[str]:
        names = []
        for request in range(5):
            names.append(await threads.write(partial(create, f"p{number}-{request}")))
            for _ in range(number * 3):  # the clients return one after another
                await asyncio.sleep(0)
        return names

    commits = store.writer.commits
    with closing(Threads(store)) as threads:
        results = await asyncio.gather(*map(client, range(8)))
    assert results == [[f"p{number}-{request}" for request in range(5)] for number in range(8)]
    assert store.writer.commits - commits == 5


async def test_a_few_clients_do_not_wait_for_each_other(store: Store) -> None:
    with closing(Threads(store)) as threads:
        await asyncio.gather(*(threads.write(partial(create, name)) for name in "abc"))
        assert await threads.write(partial(create, "d")) == "d"


async def test_a_rejected_or_unresolved_write_does_not_affect_its_group(store: Store) -> None:
    resolved: list[bool] = []

    def create_custom(tx: Tx) -> str:
        if not resolved:
            raise Unresolved(Ref("note", "n"), partial(resolved.append, True))
        return create("n", tx)

    with closing(Threads(store)) as threads:
        writes = map(threads.write, (partial(create, "a"), partial(create, "a"), create_custom))
        first, duplicate, custom = await asyncio.gather(*writes, return_exceptions=True)
    assert (first, type(duplicate), custom, resolved) == ("a", AlreadyExists, "n", [True])
