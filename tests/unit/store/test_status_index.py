"""The status index agrees with the store for snapshots, open writes and other servers."""

from __future__ import annotations

from contextlib import closing, suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

from rmctl.controllers.fleet import status_index
from rmctl.controllers.fleet.status_index import StatusIndex, StatusSnapshot
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect
from rmctl.store import changes, effects, resources
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support import postgres
from tests.support.builders import a_job_spec, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.indexed import gauge
from tests.support.stores import only_sqlite

JOB = a_job_spec()
WAITING = JobStatus(waiting_since=990.0, conditions=(condition("Ready", False, "NoFit"),))
RUNNING = JobStatus(conditions=(condition("Ready", True, "Running"), condition("Unschedulable", False, "Placed")))
CHANGES = ("waits", "runs", "changed", "deleted")


def change(tx: Tx, name: str, how: str) -> None:
    ref = Ref("job", name, "default")
    job = resources.find(tx, ref) or resources.create(tx, ref, JOB)
    match how:
        case "waits":
            resources.replace_status(tx, job, WAITING)
        case "runs":
            resources.replace_status(tx, job, RUNNING)
        case "changed":
            resources.replace(tx, job, document={**JOB, "command": [str(job.generation)]})
        case "deleted":
            resources.request_deletion(tx, job)


def commit(store: Store, **jobs: str) -> None:
    store.write(lambda tx: [change(tx, name, how) for name, how in jobs.items()])


def subscribed(store: Store) -> StatusIndex:
    index = StatusIndex()
    store.subscribe(index.on_commit)
    return index


def snapshot(store: Store, index: StatusIndex) -> StatusSnapshot:
    with store.read() as tx:
        return index.read(tx)


def alerting(store: Store, index: StatusIndex) -> list[str]:
    """Returns the names that an alert sees. Alerts are reconciled inside a write transaction."""
    return [problem.ref.name for problem in store.write(index.read).alertable(None)]


@pytest.fixture
def parsed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The names of the rows that any index has parsed."""
    names, line_of = [], status_index.entry_of
    monkeypatch.setattr(status_index, "entry_of", lambda row: names.append(row.name) or line_of(row))
    return names


@pytest.mark.parametrize("seed", range(3))
def test_the_index_matches_a_rebuild_after_any_commits_rollbacks_and_compactions(store: Store, seed: int) -> None:
    random, index = Random(seed), subscribed(store)

    def write(tx: Tx) -> None:
        change(tx, random.choice("abc"), random.choice(CHANGES))
        if random.random() < 0.5:
            assert index.read(tx) == StatusIndex().read(tx)
        if random.random() < 0.1:
            changes.compact(tx, keep=1)
        if random.random() < 0.3:
            raise KeyError

    for _ in range(40):
        with suppress(KeyError):
            store.write(write)
        if random.random() < 0.5:
            assert snapshot(store, index) == snapshot(store, StatusIndex())


def test_a_problem_that_was_rolled_back_is_forgotten_although_its_revision_is_reused(store: Store) -> None:
    commit(store, a="runs", b="runs")
    index = subscribed(store)

    def undone(tx: Tx) -> None:
        change(tx, "a", "waits")
        assert [problem.ref.name for problem in index.read(tx).alertable(None)] == ["a"]
        raise KeyError

    with pytest.raises(KeyError):
        store.write(undone)
    commit(store, b="waits")
    assert alerting(store, index) == ["b"]


@pytest.mark.needs("postgres")
def test_an_alert_sees_the_commits_of_another_server_immediately(tmp_path: Path, clock: FakeClock) -> None:
    url = postgres.emptied()
    with (
        closing(postgres.open_store(url, tmp_path / "a", clock)) as a,
        closing(postgres.open_store(url, tmp_path / "b", clock)) as b,
    ):
        index = subscribed(b)
        for how, expected in (("waits", ["x"]), ("runs", []), ("waits", ["x"]), ("deleted", [])):
            commit(a, x=how)
            assert alerting(b, index) == expected


@only_sqlite
def test_a_row_is_parsed_once_for_all_readers_and_never_by_a_write(store: Store, parsed: list[str]) -> None:
    index = subscribed(store)
    commit(store, a="waits", b="runs")
    assert parsed == []
    assert (alerting(store, index), len(snapshot(store, index)), sorted(parsed)) == (["a"], 2, ["a", "b"])
    commit(store, a="runs", c="waits")
    store.write(lambda tx: changes.compact(tx, keep=1))
    assert (len(snapshot(store, index)), alerting(store, index), sorted(parsed[2:])) == (3, ["c"], ["a", "c"])


def test_conditions_and_waiting_jobs_are_counted(store: Store, clock: FakeClock) -> None:
    commit(store, a="waits", b="waits", c="runs")
    assert gauge(store, "rm_resources") == {
        ("job", "Ready", "False", "NoFit"): 2,
        ("job", "Ready", "True", "Running"): 1,
        ("job", "Unschedulable", "False", "Placed"): 1,
    }
    assert gauge(store, "rm_oldest_waiting_seconds") == {("job",): clock.now() - 990.0}


def test_a_corrupt_row_does_not_hide_other_rows(store: Store) -> None:
    commit(store, a="runs", b="runs")
    store.write(lambda tx: tx.write(table.update().where(table.c.name == "a").values(status='{"phase": 7')))
    assert gauge(store, "rm_resources")["job", "Ready", "True", "Running"] == 1


def test_open_effects_are_counted_by_provider_and_state(store: Store) -> None:
    def write(tx: Any) -> None:
        pool = resources.create(tx, Ref("pool", "local"), a_pool())
        for number, provider in enumerate(("agents", "agents", "aws", "web")):
            effects.record(tx, pool, Effect("StartJob", f"start/{number}", provider, {}, "node-a"))
        effects.resolve(tx, pool.uid, "start/3", adopted="found", reason="")

    store.write(write)
    with store.read() as tx:
        assert effects.count_open(tx) == {("agents", "pending"): 2, ("aws", "pending"): 1}


@only_sqlite
def test_commits_during_the_first_read_are_not_missed(store: Store) -> None:
    commit(store, a="runs", b="runs", c="runs")
    index = subscribed(store)
    with store.read() as tx:
        resources.list_all(tx, "job")
        commit(store, a="deleted", b="waits")
        index.read(tx)
    assert gauge(store, "rm_resources", index)["job", "Ready", "True", "Running"] == 1
