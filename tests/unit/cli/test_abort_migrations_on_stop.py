"""Aborting migrations before the server stops, with a bounded wait for their outcomes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from rmctl.cli.client.migrations import ABORT_TIMEOUT_SECONDS, abort_all
from rmctl.cli.client.session import Session
from rmctl.cli.flags import split
from tests.support.fake_api import ROOT, FakeApi, Response

ALL_MIGRATIONS = f"{ROOT}/migrations"


def a_move(name: str, abortable: str, **status: Any) -> dict[str, Any]:
    condition = {"type": "Abortable", "status": abortable}
    return {"metadata": {"name": name, "namespace": "default"}, "status": {"conditions": [condition], **status}}


def listed(*moves: dict[str, Any]) -> Response:
    return Response({"kind": "List", "items": list(moves)})


@pytest.fixture
def session(api: FakeApi) -> Iterator[Session]:
    session = Session(split(["--server", api.address, "get"])[0])
    yield session
    session.client.close()


@pytest.mark.req("F395")
def test_nothing_is_aborted_without_an_active_migration(api: FakeApi, session: Session) -> None:
    api.on(f"GET {ALL_MIGRATIONS}", listed(a_move("a", "False", outcome="done")))
    assert abort_all(session, "stops") == (0, 0)
    assert {request.method for request in api.requests} == {"GET"}
    assert ABORT_TIMEOUT_SECONDS == 5.0


@pytest.mark.req("F395")
def test_a_migration_that_is_not_aborted_in_time_continues(api: FakeApi, session: Session) -> None:
    api.on(f"GET {ALL_MIGRATIONS}", listed(a_move("a", "True"), a_move("b", "True"), a_move("c", "False")))
    for name in "ab":
        api.on(f"PATCH migrations/{name}", Response(a_move(name, "True")))
    assert abort_all(session, "stops", seconds=0.0) == (0, 3)
    assert [request.body for request in api.sent("PATCH", "migrations/a")] == [{"spec": {"abort": {"reason": "stops"}}}]
    assert api.sent("PATCH", "migrations/c") == []


def test_abort_all_waits_until_every_migration_has_ended(api: FakeApi, session: Session) -> None:
    moving, aborted = a_move("a", "True"), a_move("a", "False", outcome="aborted")
    api.on(
        f"GET {ALL_MIGRATIONS}",
        listed(moving),
        listed(moving),
        Response(lines=({"type": "MODIFIED", "object": aborted},)),
    )
    api.on("PATCH migrations/a", Response(moving))
    assert abort_all(session, "stops") == (1, 0)
