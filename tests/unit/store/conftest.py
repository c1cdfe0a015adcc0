"""Fixtures for a store with a fake clock, parametrized over SQLite and PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.store.store import Store
from tests.support import postgres
from tests.support.fake_environment import FakeClock


@pytest.fixture(params=["sqlite", pytest.param("postgres", marks=pytest.mark.needs("postgres"))])
def store(request: pytest.FixtureRequest, tmp_path: Path, clock: FakeClock) -> Iterator[Store]:
    if request.param == "sqlite":
        opened = Store.open(tmp_path / "data", clock, WATCHES)
    else:
        opened = postgres.open_store(postgres.emptied(), tmp_path / "data", clock)
    yield opened
    opened.close()
