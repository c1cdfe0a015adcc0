"""Concurrent writes of custom resources share one reading of their definition, one query and one commit."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http import threads as threads_module
from rmctl.api.http.operations import batch
from rmctl.api.http.threads import CustomWrite, Threads
from rmctl.api.http.write_groups import KeyedGroups
from rmctl.controllers.definitions.files.discovery import SearchPath
from rmctl.controllers.definitions.ipc.runner_process import RunnerLimits
from rmctl.controllers.definitions.runner_pool import RunnerPool
from rmctl.controllers.definitions.server.definitions import Definitions
from rmctl.resources.kind import Undefined
from rmctl.resources.names import Ref
from rmctl.resources.validation import Invalid
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.builders import a_pool
from tests.support.fake_environment import FakeClock
from tests.support.stores import open_store

pytestmark = pytest.mark.anyio
GADGET = Ref("gadget", "g", "default")
DEFINITION = """
import os, pathlib, time
from pydantic import field_validator
from rmctl import Spec, resource_manager

class S(Spec):
    size: int

    @field_validator("size")
    @classmethod
    def check(cls, size):
        if size == -1:
            os._exit(1)
        while size == -2 and not pathlib.Path(__file__).with_name("go").exists():
            time.sleep(0.01)
        return size

@resource_manager("gadget", spec=S)
def reconcile(ctx, resource):
    return ctx.settled()
"""


@dataclass
class Rig:
    store: Store
    threads: Threads
    definitions: Definitions
    file: Path
    queries: list[int] = field(default_factory=list)
    readings: list[Ref] = field(default_factory=list)

    def create(self, size: Any, tx: Tx) -> str:
        self.definitions.propose(GADGET, {"size": size})
        return resources.create(tx, Ref("pool", f"p{size}"), a_pool()).name

    async def write(self, size: Any, *, ahead: bool = True) -> Any:
        def propose() -> None:
            with suppress(Invalid):
                self.definitions.propose(GADGET, {"size": size})

        custom = CustomWrite("gadget", "default", propose if ahead else lambda: None)
        try:
            return await self.threads.write(partial(self.create, size), custom=custom)
        except (Invalid, Undefined) as error:
            return type(error)


@pytest.fixture
def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Rig]:
    monkeypatch.setattr(threads_module, "GROUP_VALIDATION_SECONDS", 3600)
    file = tmp_path / "resource-managers" / "gadget.resource_manager.py"
    file.parent.mkdir()
    file.write_text(DEFINITION)
    with (
        closing(open_store(tmp_path / "data", FakeClock())) as store,
        closing(RunnerPool(RunnerLimits(), None, time.monotonic)) as pool,
        closing(Threads(store)) as threads,
    ):
        definitions = Definitions(SearchPath(tmp_path), pool)
        rig, query, find = Rig(store, threads, definitions, file), definitions.query, definitions.find
        monkeypatch.setattr(definitions, "query", lambda *a: rig.queries.append(len(a[2]["specs"])) or query(*a))
        monkeypatch.setattr(definitions, "find", lambda ref: rig.readings.append(ref) or find(ref))
        yield rig


@pytest.mark.parametrize("ahead", [True, False])
async def test_a_group_shares_a_reading_a_query_and_a_commit(rig: Rig, ahead: bool) -> None:
    commits = rig.store.writer.commits
    results = await asyncio.gather(*(rig.write(size, ahead=ahead) for size in (1, 2, "big", 3)))
    assert results == ["p1", "p2", Invalid, "p3"]
    assert rig.queries == [4]
    assert len(rig.readings) == 1
    assert rig.store.writer.commits - commits <= (1 if ahead else 2)


async def test_the_next_write_sees_an_edit_of_the_file(rig: Rig) -> None:
    assert await rig.write("big") is Invalid
    rig.file.write_text(DEFINITION.replace("size: int", "size: str"))
    assert await rig.write("big") == "pbig"


async def test_a_spec_that_crashes_the_runner_fails_alone(rig: Rig) -> None:
    assert await asyncio.gather(*map(rig.write, (1, -1, 2))) == ["p1", Undefined, "p2"]


async def test_a_hanging_spec_does_not_hold_up_its_group(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads_module, "GROUP_VALIDATION_SECONDS", 0.05)
    monkeypatch.setattr("rmctl.controllers.definitions.server.definitions.TURN_TIMEOUT_SECONDS", 0.05)
    hanging = asyncio.create_task(rig.write(-2))
    assert await asyncio.create_task(rig.write(1)) == "p1"
    assert not hanging.done()
    rig.file.with_name("go").touch()
    assert await hanging == "p-2"


async def test_a_large_apply_validates_its_specs_in_few_queries(rig: Rig) -> None:
    def apply(tx: Tx) -> list[str]:
        return batch.write_all((GADGET, partial(rig.create, size, tx)) for size in range(40))

    assert len(await rig.threads.write(apply, rehearse=True)) == 40
    assert rig.queries == [32, 8]
    assert len(rig.readings) == 3  # the draft twice, and the write


async def test_a_new_key_replaces_an_idle_group_but_no_busy_one() -> None:
    release = asyncio.Event()

    async def write_all(values: list[str]) -> list[str]:
        await release.wait()
        return values

    with closing(KeyedGroups(write_all, max_keys=1)) as groups:
        first = groups.find("a")
        stored = first.store("value")
        for _ in range(5):
            assert groups.find("b") is None
            await asyncio.sleep(0)
        release.set()
        assert await stored == "value"
        assert groups.find("b") not in (None, first)
