"""The DBOS engine: each DBOS pitfall is reproduced with a real worker, to check that it is handled."""

from __future__ import annotations

import json
import os
import signal
import sqlite3
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import psutil
import pytest
from sqlalchemy import delete, update

from rmctl.cli.server import settings
from rmctl.controllers.definitions.files.loading import InvalidDefinition
from rmctl.controllers.definitions.workflows import dbos_engine
from rmctl.controllers.definitions.workflows.dbos_engine import LOST_STEPS_CHECKPOINT, DbosEngine
from rmctl.resources.names import Ref
from rmctl.resources.records.workflow_run import RunRequest
from rmctl.resources.validation import Invalid
from rmctl.store import pauses, workflow_runs, workflow_steps
from rmctl.store.db.tables import workflow_runs as table
from rmctl.store.maintenance import backups, restore
from tests.architecture.tree import ROOT
from tests.e2e.test_workflow_engine import put, request_run, run, seen
from tests.support.definition_host import HostHarness, a_host_harness, has_exited, run_until_second_step
from tests.support.waiting import until

STEPS = """
@workflow("build")
def build(ctx, given):
    a = ctx.step("a", lambda: note(given["directory"], "a"))
    parent = ctx.step("parent", os.getppid)
    return [a, parent]
"""
ASKS = """
@workflow("build")
def build(ctx, given):
    a = ctx.step("a", lambda: note(given["directory"], "a"))
    return [a, ctx.checkpoint("asked")]
"""
WAITS = """
@workflow("build")
def build(ctx, given):
    directory = Path(given["directory"])
    ctx.step("a", lambda: note(directory, "a"))
    def wait():
        (directory / "pid").write_text(str(os.getpid()))
        while not (directory / "go").exists():
            time.sleep(0.01)
        return note(directory, "b")
    return ctx.step("b", wait)
"""


@pytest.fixture
def house(tmp_path: Path) -> Iterator[HostHarness]:
    with a_host_harness(tmp_path, engine="dbos") as opened:
        opened.put("site")
        yield opened


def carrier(house: HostHarness) -> DbosEngine:
    engine = house.host.engine._engine
    assert isinstance(engine, DbosEngine)
    return engine


def worker(house: HostHarness) -> dbos_engine.WorkerHandle:
    current = carrier(house)._worker
    assert current is not None
    return current


def end_worker(house: HostHarness) -> None:
    worker(house).process.stop()


def query_dbos(house: HostHarness, statement: str) -> list[tuple[Any, ...]]:
    """Runs a statement against the DBOS database, and returns the rows."""
    with closing(sqlite3.connect(house.directory / "data" / "workflows.db")) as file, file:
        return file.execute(statement).fetchall()


def statuses(house: HostHarness) -> dict[str, str]:
    return dict(query_dbos(house, "SELECT workflow_uuid, status FROM workflow_status"))


def rewind_run(house: HostHarness, run_id: str, **values: Any) -> None:
    """Rewinds the run, as if the store had never recorded its outcome."""
    columns = {"state": "pending", "result": None, "completed_at": None, **values}
    house.store.write(lambda tx: tx.write(update(table).where(table.c.run_id == run_id).values(**columns)))


@pytest.mark.req("T41")
def test_a_run_does_not_attach_to_a_dbos_workflow_with_a_different_input(house: HostHarness) -> None:
    put(house, STEPS)
    run_id = request_run(house)
    house.host.engine.run(run_id)
    rewind_run(house, run_id, input=json.dumps({"directory": "/elsewhere"}))
    house.host.engine.run(run_id)
    record = run(house, run_id)
    assert (record.state, record.error) == ("interrupted", "DBOS holds another input under this id")
    next_run = request_another_run(house, key="k")
    house.host.engine.run(next_run)
    assert (run(house, next_run).state, run(house, next_run).waits_for) == ("waiting", LOST_STEPS_CHECKPOINT)
    assert seen(house) == ["a"]


@pytest.mark.req("T43", "T45")
def test_a_run_that_dbos_marks_as_failed_is_retried_without_repeating_steps(house: HostHarness) -> None:
    put(house, ASKS)
    run_id = request_run(house)
    house.host.engine.run(run_id)
    end_worker(house)
    query_dbos(house, "UPDATE workflow_status SET status = 'ERROR'")
    house.store.write(lambda tx: workflow_steps.resolve(tx, run(house, run_id), happened=True, result="yes"))
    house.host.engine.run(run_id)
    assert (run(house, run_id).state, str(run(house, run_id).error)[:19]) == ("interrupted", "DBOS holds an error")
    next_run = request_another_run(house, key="k")
    house.host.engine.run(next_run)
    assert (run(house, next_run).result, seen(house)) == (["A", "yes"], ["a"])


@pytest.mark.req("T44")
def test_a_result_that_the_store_missed_is_reported_again(house: HostHarness) -> None:
    put(house, STEPS)
    run_id = request_run(house)
    house.host.engine.run(run_id)
    result = run(house, run_id).result
    until(lambda: statuses(house)[run_id] == "SUCCESS")
    rewind_run(house, run_id)
    house.host.engine.run(run_id)
    assert (run(house, run_id).state, run(house, run_id).result, seen(house)) == ("succeeded", result, ["a"])


def test_the_dbos_database_stores_only_json(house: HostHarness) -> None:
    put(house, STEPS)
    run_id = request_run(house)
    house.host.engine.run(run_id)
    until(lambda: statuses(house)[run_id] == "SUCCESS")
    for column, table_name in (
        ("output", "operation_outputs"),
        ("output", "workflow_output"),
        ("inputs", "workflow_input"),
    ):
        rows = query_dbos(house, f"SELECT {column} FROM {table_name}")
        assert rows
        assert all(json.loads(text) is not None for (text,) in rows)
    assert query_dbos(house, "SELECT DISTINCT serialization FROM workflow_status") == [("portable_json",)]


def test_the_dbos_database_uses_wal_and_is_private_to_its_owner(house: HostHarness) -> None:
    put(house, STEPS)
    house.host.engine.run(request_run(house))
    assert query_dbos(house, "PRAGMA journal_mode") == [("wal",)]
    paths = sorted((house.directory / "data").glob("workflows.db*"))
    assert len(paths) == 3
    assert {stat.S_IMODE(path.stat().st_mode) for path in paths} == {0o600}


def test_the_data_directory_path_may_contain_url_metacharacters(tmp_path: Path) -> None:
    directory = tmp_path / "w?d%2F#"
    directory.mkdir()
    with a_host_harness(directory, engine="dbos") as house:
        house.put("site")
        put(house, STEPS)
        run_id = request_run(house)
        house.host.engine.run(run_id)
        assert run(house, run_id).state == "succeeded"
        assert list(statuses(house)) == [run_id]
    assert list(tmp_path.iterdir()) == [directory]


@pytest.mark.req("T45")
def test_a_worker_stopped_mid_run_records_no_failure(house: HostHarness) -> None:
    put(house, WAITS)
    run_id = request_run(house)
    thread, _ = run_until_second_step(house, run_id)
    end_worker(house)
    thread.join()
    assert statuses(house) == {run_id: "CANCELLED"}
    assert worker(house).process.exit_description().startswith("the runner exited with 0")
    (house.directory / "go").touch()
    house.host.engine.run(run_id)
    assert (run(house, run_id).state, run(house, run_id).epoch, seen(house)) == ("succeeded", 2, ["a", "b"])


@pytest.mark.req("T45")
def test_a_dead_workers_runner_exits_before_the_next_one_starts(house: HostHarness) -> None:
    put(house, WAITS)
    run_id = request_run(house)
    thread, runner = run_until_second_step(house, run_id)
    os.kill(worker(house).process.pid, signal.SIGKILL)
    thread.join()
    assert statuses(house) == {run_id: "PENDING"}
    (house.directory / "go").touch()
    house.host.engine.run(run_id)
    assert has_exited(runner)
    assert (run(house, run_id).state, run(house, run_id).epoch) == ("succeeded", 2)


@pytest.mark.req("T45")
def test_a_hung_worker_is_killed_and_replaced(house: HostHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    put(house, WAITS)
    run_id = request_run(house)
    thread, runner = run_until_second_step(house, run_id)
    hung = worker(house).process.pid
    os.kill(hung, signal.SIGSTOP)
    monkeypatch.setattr(dbos_engine, "PING_SECONDS", 0.05)
    thread.join()
    monkeypatch.undo()
    (house.directory / "go").touch()
    house.host.engine.run(run_id)
    assert has_exited(hung)
    assert has_exited(runner)
    assert (run(house, run_id).state, run(house, run_id).epoch) == ("succeeded", 2)


@pytest.mark.req("T45")
def test_a_run_resumes_after_its_file_has_changed(house: HostHarness) -> None:
    """We pin the application version, because DBOS would not resume a run that different source code started."""
    put(house, ASKS)
    run_id = request_run(house)
    house.host.engine.run(run_id)
    put(house, ASKS.replace('ctx.checkpoint("asked")', 'ctx.checkpoint("asked"), "changed"'))
    end_worker(house)
    house.store.write(lambda tx: workflow_steps.resolve(tx, run(house, run_id), happened=True, result="yes"))
    house.host.engine.run(run_id)
    assert (run(house, run_id).result, seen(house)) == (["A", "yes", "changed"], ["a"])
    assert query_dbos(house, "SELECT DISTINCT application_version FROM workflow_status") == [("1",)]


def test_a_waiting_run_holds_neither_a_thread_nor_a_process(house: HostHarness) -> None:
    put(house, ASKS)
    run_id = request_run(house)
    house.host.engine.run(run_id)
    assert (run(house, run_id).state, run(house, run_id).waits_for) == ("waiting", "asked")
    assert statuses(house) == {run_id: "CANCELLED"}


def test_all_runs_share_one_worker_with_no_network_connections(house: HostHarness) -> None:
    put(house, STEPS)
    first, second = request_run(house), None
    house.host.engine.run(first)
    parent = run(house, first).result[1]
    assert parent == worker(house).process.pid
    assert psutil.Process(parent).net_connections(kind="inet") == []
    second = request_another_run(house)
    house.host.engine.run(second)
    assert run(house, second).result[1] == parent


def request_another_run(house: HostHarness, key: str = "again") -> str:
    owner = house.get(Ref("site", "s", "default"))
    request = RunRequest(key, "build", {"directory": str(house.directory)})
    return house.store.write(lambda tx: workflow_runs.ensure(tx, owner, request)).run_id


def test_the_server_never_loads_dbos() -> None:
    code = "import sys; from rmctl.cli.server import composition, main; sys.exit('dbos' in sys.modules)"
    result = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, check=False
    )
    assert result.returncode == 0


@pytest.mark.req("T45")
def test_a_run_whose_dbos_database_is_lost_waits_for_an_operator(house: HostHarness) -> None:
    """This happens after a restore into an empty directory, because a backup contains only the store."""
    put(house, ASKS)
    run_id = request_run(house)
    house.host.engine.run(run_id)
    end_worker(house)
    for path in (house.directory / "data").glob("workflows.db*"):
        path.unlink()
    house.store.write(lambda tx: workflow_steps.resolve(tx, run(house, run_id), happened=True, result="yes"))
    house.host.engine.run(run_id)
    assert (run(house, run_id).state, run(house, run_id).waits_for, seen(house)) == (
        "waiting",
        LOST_STEPS_CHECKPOINT,
        ["a"],
    )
    house.store.write(lambda tx: workflow_steps.resolve(tx, run(house, run_id), happened=True))
    house.host.engine.run(run_id)
    assert (run(house, run_id).state, run(house, run_id).result) == ("succeeded", ["A", "yes"])
    assert seen(house) == ["a", "a"]


@pytest.mark.req("T44", "T45")
def test_an_in_place_restore_does_not_repeat_steps_that_dbos_recorded(house: HostHarness, tmp_path: Path) -> None:
    """The restore leaves the DBOS database in place, so it is ahead of the store."""
    put(
        house,
        ASKS.replace(
            'ctx.checkpoint("asked")', 'ctx.checkpoint("asked"), ctx.step("c", lambda: note(given["directory"], "c"))'
        ),
    )
    run_id = request_run(house)
    house.host.engine.run(run_id)
    backups.make(house.store.engine, tmp_path / "backup.db")
    house.store.write(lambda tx: workflow_steps.resolve(tx, run(house, run_id), happened=True, result="yes"))
    house.host.engine.run(run_id)
    assert seen(house) == ["a", "c"]
    end_worker(house)
    house.store.close()
    data = house.directory / "data"
    restore.restore(tmp_path / "backup.db", data, by="me", now=house.environment.now(), replace=True)
    with a_host_harness(house.directory, engine="dbos") as restored:
        assert run(restored, run_id).state == "waiting"
        restored.store.write(pauses.resume_effects)
        restored.store.write(lambda tx: workflow_steps.resolve(tx, run(restored, run_id), happened=True, result="yes"))
        restored.host.engine.run(run_id)
        assert (run(restored, run_id).result, seen(restored)) == (["A", "yes", "C"], ["a", "c"])


def test_the_next_worker_prunes_runs_that_were_deleted_from_the_store(house: HostHarness) -> None:
    put(house, STEPS)
    old = request_run(house)
    house.host.engine.run(old)
    new = request_another_run(house)
    house.store.write(lambda tx: tx.write(delete(table).where(table.c.run_id == old)))
    end_worker(house)
    house.host.engine.run(new)
    until(lambda: old not in statuses(house))
    assert new in statuses(house)


def test_a_run_reports_why_its_worker_fails_to_start(house: HostHarness) -> None:
    put(house, STEPS)
    run_id = request_run(house)
    file = house.directory / "data" / "workflows.db"
    file.write_bytes(b"no database" * 1000)
    thread = threading.Thread(target=house.host.engine.run, args=(run_id,))
    thread.start()
    until(lambda: run(house, run_id).error)
    assert "file is not a database" in str(run(house, run_id).error)
    assert run(house, run_id).state == "pending"
    file.unlink()
    thread.join()
    assert (run(house, run_id).state, run(house, run_id).error) == ("succeeded", None)


def test_settings_reject_an_engine_that_is_not_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    flags = {"data": "/x", "workflows": {"engine": "dbos", "workers": 3}}
    assert settings.read(flags, environment={}).workflows.workers == 3
    monkeypatch.setattr(settings, "find_spec", lambda _name: None)
    with pytest.raises(Invalid, match=r"settings\.workflows\.engine.*pip install '\.\[workflows\]'"):
        settings.read(flags, environment={})


def test_a_worker_without_dbos_names_the_missing_extra(house: HostHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dbos_engine, "find_spec", lambda _name: None)
    data = house.directory / "data"
    with pytest.raises(InvalidDefinition, match=r"rmctl-fleet\[workflows\]"):
        dbos_engine.WorkerHandle(house.store, data / "workflows.db", house.host._pool.limits, data / "runners")
