"""CLI output for migrations, drains and interruptions."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.fixtures.frozen_time import frozen_time  # noqa: F401
from tests.support.cli_moves import ORDER, a_drain, a_migration, a_moving_job, an_interruption, moves_in_progress
from tests.support.cli_objects import NOW, a_node, ago, all_kinds, the_demo
from tests.support.cli_runs import Rmctl
from tests.support.fake_api import FakeApi, Response
from tests.support.presenting import sentence, summarize

Golden = Callable[[str, str], None]


@pytest.fixture
def fleet(api: FakeApi) -> FakeApi:
    api.on("GET /apis/rmctl/v1", all_kinds())
    for plural, items in {**{plural: [] for plural in the_demo()}, **moves_in_progress()}.items():
        api.lists(plural, *items)
    api.lists("nodes", a_node("node-a", 2, 2, noSchedule=[{"reason": "draining", "by": "drain/node-a"}]))
    api.on("GET effects", Response({"items": []}))
    api.on("GET events", Response({"items": []}))
    return api


def test_get_and_describe_output_during_a_drain(fleet: FakeApi, rmctl: Rmctl, golden: Golden) -> None:
    lines = (
        "get resources",
        "get resources --problems",
        "get migrations --all",
        "describe drain node-a",
        "describe interruption node-a",
        "describe migration 3f9c1e2a",
        "describe job hello/primary/web",
        "describe node node-a",
    )
    golden("cli/moves.txt", "\n".join(f"$ rmctl {line}\n{rmctl(*line.split()).out}" for line in lines))


def test_an_empty_migration_list_reports_how_many_have_finished(fleet: FakeApi, rmctl: Rmctl) -> None:
    fleet.lists("migrations", a_migration("b81d07c4", "news/primary/web", *ORDER))
    assert (
        rmctl("get", "migrations").err
        == "no migrations in project default; use --all to include finished ones (1 hidden)\n"
    )
    assert "migration/b81d07c4" in rmctl("get", "migration/b81d07c4").out


ENDED = [
    a_migration("00000001", "a/primary/b", *ORDER),
    a_migration(
        "00000002", "a/primary/b", "pending", "placing", "preparing", "aborted", reason="the new instance ended"
    ),
    a_migration("00000003", "a/primary/b", *ORDER[:-1], "lost", reason="both instances ended"),
    a_migration("00000004", "a/primary/b", *ORDER[:-1]),
    a_moving_job("a/primary/b", "00000005", "pending", reason="is waiting for its turn"),
    a_drain(
        "node-a",
        ("True", "Done", "node-a has no jobs and stays cordoned until you run `rmctl uncordon node-a`"),
        ("a/primary/b", "migrated", "is running on node-b"),
    ),
    a_drain(
        "node-a",
        ("False", "Partial", "timed out with 0 of 1 job moved off node-a"),
        ("a/primary/b", "stuck", "x"),
        reason="1 job is left",
    ),
    a_drain(
        "node-a",
        ("False", "Migrating", "is moving jobs: 0 of 1 job moved off node-a"),
        ("a/primary/b", "migrating", "x"),
        endsAt=ago(1),
    ),
    an_interruption("node-a", ("False", "Draining", "x"), deadline=None, kind="rebalance"),
    an_interruption("node-a", ("False", "Draining", "x"), deadline=ago(1)),
    an_interruption(
        "node-a",
        ("True", "Lapsed", "the machine was not reclaimed, so its node is schedulable again"),
        outcome="lapsed",
    ),
]


def test_each_outcome_has_a_one_line_summary(golden: Golden) -> None:
    lines = (f"{' | '.join(summarize(resource, now=NOW))}\n{sentence(resource, now=NOW)}\n" for resource in ENDED)
    golden("cli/moves-that-ended.txt", "\n".join(lines))
