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
from tests.support.build_workflow import put, request_run, run, seen
from tests.support.definition_host import HostHarness, a_host_harness, has_exited, run_until_second_step
from tests.support.waiting import until

pytestmark = pytest.mark.night
STEPS = """
import psutil

@workflow("build")
def build(ctx, params):
    a = ctx.step("a", lambda: note(params["directory"], "a"))
    parent = ctx.step("parent", psutil.Process(os.getppid()).ppid)
    return [a, parent]
"""
ASKS = """
@workflow("build")
def build(ctx, params):
    a = ctx.step("a", lambda: note(params["directory"], "a"))
    return [a, ctx.checkpoint("asked")]
"""
WAITS = """
@workflow("build")
def build(ctx, params):
    directory = Path(params["directory"])
    ctx.step("a", lambda: note(directory, "a"))
    def wait():
        (directory / "pid").write_text(str(os.getpid()))
        while not (directory / "go").exists():
            time.sleep(0.01)
        return note(directory, "b")
    return ctx.step("b", wait)
"""


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[HostHarness]:
    with a_host_harness(tmp_path, engine="dbos") as opened:
        opened.put("site")
        yield opened


def engine_of(harness: HostHarness) -> DbosEngine:
    engine = harness.host.engine._engine
    assert isinstance(engine, DbosEngine)
    return engine


def worker(harness: HostHarness) -> dbos_engine.WorkerHandle:
    current = engine_of(harness)._worker
    assert current is not None
    return current


def end_worker(harness: HostHarness) -> None:
    worker(harness).process.stop()


def query_dbos(harness: HostHarness, statement: str) -> list[tuple[Any, ...]]:
    """Runs a statement against the DBOS database, and returns the rows."""
    with closing(sqlite3.connect(harness.directory / "data" / "workflows.db")) as file, file:
        return file.execute(statement).fetchall()


def statuses(harness: HostHarness) -> dict[str, str]:
    return dict(query_dbos(harness, "SELECT workflow_uuid, status FROM workflow_status"))


def rewind_run(harness: HostHarness, run_id: str, **values: Any) -> None:
    """Rewinds the run, as if the store had never recorded its outcome."""
    columns = {"state": "pending", "result": None, "completed_at": None, **values}
    harness.store.write(lambda tx: tx.write(update(table).where(table.c.run_id == run_id).values(**columns)))


@pytest.mark.req("T41")
def test_a_run_does_not_attach_to_a_dbos_workflow_with_a_different_input(harness: HostHarness) -> None:
    put(harness, STEPS)
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    rewind_run(harness, run_id, input=json.dumps({"directory": "/elsewhere"}))
    harness.host.engine.run(run_id)
    record = run(harness, run_id)
    assert (record.state, record.error) == ("interrupted", "DBOS has a different input stored for this run ID")
    next_run = request_another_run(harness, key="k")
    harness.host.engine.run(next_run)
    assert (run(harness, next_run).state, run(harness, next_run).waits_for) == ("waiting", LOST_STEPS_CHECKPOINT)
    assert seen(harness) == ["a"]


@pytest.mark.req("T43", "T45")
def test_a_run_that_dbos_marks_as_failed_is_retried_without_repeating_steps(harness: HostHarness) -> None:
    put(harness, ASKS)
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    end_worker(harness)
    query_dbos(harness, "UPDATE workflow_status SET status = 'ERROR'")
    harness.store.write(lambda tx: workflow_steps.resolve(tx, run(harness, run_id), happened=True, result="yes"))
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, str(run(harness, run_id).error)[:22]) == (
        "interrupted",
        "DBOS recorded an error",
    )
    next_run = request_another_run(harness, key="k")
    harness.host.engine.run(next_run)
    assert (run(harness, next_run).result, seen(harness)) == (["A", "yes"], ["a"])


@pytest.mark.req("T44")
def test_a_result_that_the_store_missed_is_reported_again(harness: HostHarness) -> None:
    put(harness, STEPS)
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    result = run(harness, run_id).result
    until(lambda: statuses(harness)[run_id] == "SUCCESS")
    rewind_run(harness, run_id)
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, run(harness, run_id).result, seen(harness)) == ("succeeded", result, ["a"])


def test_the_dbos_database_stores_only_json(harness: HostHarness) -> None:
    put(harness, STEPS)
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    until(lambda: statuses(harness)[run_id] == "SUCCESS")
    for column, table_name in (
        ("output", "operation_outputs"),
        ("output", "workflow_output"),
        ("inputs", "workflow_input"),
    ):
        rows = query_dbos(harness, f"SELECT {column} FROM {table_name}")
        assert rows
        assert all(json.loads(text) is not None for (text,) in rows)
    assert query_dbos(harness, "SELECT DISTINCT serialization FROM workflow_status") == [("portable_json",)]


def test_the_dbos_database_uses_wal_and_is_private_to_its_owner(harness: HostHarness) -> None:
    put(harness, STEPS)
    harness.host.engine.run(request_run(harness))
    assert query_dbos(harness, "PRAGMA journal_mode") == [("wal",)]
    paths = sorted((harness.directory / "data").glob("workflows.db*"))
    assert len(paths) == 3
    assert {stat.S_IMODE(path.stat().st_mode) for path in paths} == {0o600}


def test_the_data_directory_path_may_contain_url_metacharacters(tmp_path: Path) -> None:
    directory = tmp_path / "w?d%2F#"
    directory.mkdir()
    with a_host_harness(directory, engine="dbos") as harness:
        harness.put("site")
        put(harness, STEPS)
        run_id = request_run(harness)
        harness.host.engine.run(run_id)
        assert run(harness, run_id).state == "succeeded"
        assert list(statuses(harness)) == [run_id]
    assert list(tmp_path.iterdir()) == [directory]


@pytest.mark.req("T45")
def test_a_worker_stopped_mid_run_records_no_failure(harness: HostHarness) -> None:
    put(harness, WAITS)
    run_id = request_run(harness)
    thread, _ = run_until_second_step(harness, run_id)
    end_worker(harness)
    thread.join()
    assert statuses(harness) == {run_id: "CANCELLED"}
    assert worker(harness).process.exit_description().startswith("the runner exited with code 0")
    (harness.directory / "go").touch()
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, run(harness, run_id).epoch, seen(harness)) == ("succeeded", 2, ["a", "b"])


@pytest.mark.req("T45")
def test_a_dead_workers_runner_exits_before_the_next_one_starts(harness: HostHarness) -> None:
    put(harness, WAITS)
    run_id = request_run(harness)
    thread, runner = run_until_second_step(harness, run_id)
    os.kill(worker(harness).process.pid, signal.SIGKILL)
    thread.join()
    assert statuses(harness) == {run_id: "PENDING"}
    (harness.directory / "go").touch()
    harness.host.engine.run(run_id)
    assert has_exited(runner)
    assert (run(harness, run_id).state, run(harness, run_id).epoch) == ("succeeded", 2)


@pytest.mark.req("T45")
def test_a_hung_worker_is_killed_and_replaced(harness: HostHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    put(harness, WAITS)
    run_id = request_run(harness)
    thread, runner = run_until_second_step(harness, run_id)
    hung = worker(harness).process.pid
    os.kill(hung, signal.SIGSTOP)
    monkeypatch.setattr(dbos_engine, "PING_SECONDS", 0.05)
    thread.join()
    monkeypatch.undo()
    (harness.directory / "go").touch()
    harness.host.engine.run(run_id)
    assert has_exited(hung)
    assert has_exited(runner)
    assert (run(harness, run_id).state, run(harness, run_id).epoch) == ("succeeded", 2)


@pytest.mark.req("T45")
def test_a_run_resumes_after_its_file_has_changed(harness: HostHarness) -> None:
    """We pin the application version, because DBOS would not resume a run that different source code started."""
    put(harness, ASKS)
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    put(harness, ASKS.replace('ctx.checkpoint("asked")', 'ctx.checkpoint("asked"), "changed"'))
    end_worker(harness)
    harness.store.write(lambda tx: workflow_steps.resolve(tx, run(harness, run_id), happened=True, result="yes"))
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).result, seen(harness)) == (["A", "yes", "changed"], ["a"])
    assert query_dbos(harness, "SELECT DISTINCT application_version FROM workflow_status") == [("1",)]


def test_a_waiting_run_holds_neither_a_thread_nor_a_process(harness: HostHarness) -> None:
    put(harness, ASKS)
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, run(harness, run_id).waits_for) == ("waiting", "asked")
    assert statuses(harness) == {run_id: "CANCELLED"}


def test_all_runs_share_one_worker_with_no_network_connections(harness: HostHarness) -> None:
    put(harness, STEPS)
    first, second = request_run(harness), None
    harness.host.engine.run(first)
    parent = run(harness, first).result[1]
    assert parent == worker(harness).process.pid
    assert psutil.Process(parent).net_connections(kind="inet") == []
    second = request_another_run(harness)
    harness.host.engine.run(second)
    assert run(harness, second).result[1] == parent


def request_another_run(harness: HostHarness, key: str = "again") -> str:
    owner = harness.get(Ref("site", "s", "default"))
    request = RunRequest(key, "build", {"directory": str(harness.directory)})
    return harness.store.write(lambda tx: workflow_runs.ensure(tx, owner, request)).run_id


def test_the_server_never_loads_dbos() -> None:
    code = "import sys; from rmctl.cli.server import composition, main; sys.exit('dbos' in sys.modules)"
    result = subprocess.run(
        [sys.executable, "-c", code], cwd=ROOT, env={**os.environ, "PYTHONPATH": str(ROOT)}, check=False
    )
    assert result.returncode == 0


@pytest.mark.req("T45")
def test_a_run_whose_dbos_database_is_lost_waits_for_an_operator(harness: HostHarness) -> None:
    """This happens after a restore into an empty directory, because a backup contains only the store."""
    put(harness, ASKS)
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    end_worker(harness)
    for path in (harness.directory / "data").glob("workflows.db*"):
        path.unlink()
    harness.store.write(lambda tx: workflow_steps.resolve(tx, run(harness, run_id), happened=True, result="yes"))
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, run(harness, run_id).waits_for, seen(harness)) == (
        "waiting",
        LOST_STEPS_CHECKPOINT,
        ["a"],
    )
    harness.store.write(lambda tx: workflow_steps.resolve(tx, run(harness, run_id), happened=True))
    harness.host.engine.run(run_id)
    assert (run(harness, run_id).state, run(harness, run_id).result) == ("succeeded", ["A", "yes"])
    assert seen(harness) == ["a", "a"]


@pytest.mark.req("T44", "T45")
def test_an_in_place_restore_does_not_repeat_steps_that_dbos_recorded(harness: HostHarness, tmp_path: Path) -> None:
    """The restore leaves the DBOS database in place, so it is ahead of the store."""
    put(
        harness,
        ASKS.replace(
            'ctx.checkpoint("asked")', 'ctx.checkpoint("asked"), ctx.step("c", lambda: note(params["directory"], "c"))'
        ),
    )
    run_id = request_run(harness)
    harness.host.engine.run(run_id)
    backups.make(harness.store.engine, tmp_path / "backup.db")
    harness.store.write(lambda tx: workflow_steps.resolve(tx, run(harness, run_id), happened=True, result="yes"))
    harness.host.engine.run(run_id)
    assert seen(harness) == ["a", "c"]
    end_worker(harness)
    harness.store.close()
    data = harness.directory / "data"
    restore.restore(tmp_path / "backup.db", data, by="me", now=harness.environment.now(), replace=True)
    with a_host_harness(harness.directory, engine="dbos") as restored:
        assert run(restored, run_id).state == "waiting"
        restored.store.write(pauses.resume_effects)
        restored.store.write(lambda tx: workflow_steps.resolve(tx, run(restored, run_id), happened=True, result="yes"))
        restored.host.engine.run(run_id)
        assert (run(restored, run_id).result, seen(restored)) == (["A", "yes", "C"], ["a", "c"])


def test_the_next_worker_prunes_runs_that_were_deleted_from_the_store(harness: HostHarness) -> None:
    put(harness, STEPS)
    old = request_run(harness)
    harness.host.engine.run(old)
    new = request_another_run(harness)
    harness.store.write(lambda tx: tx.write(delete(table).where(table.c.run_id == old)))
    end_worker(harness)
    harness.host.engine.run(new)
    until(lambda: old not in statuses(harness))
    assert new in statuses(harness)


def test_a_run_reports_why_its_worker_fails_to_start(harness: HostHarness) -> None:
    put(harness, STEPS)
    run_id = request_run(harness)
    file = harness.directory / "data" / "workflows.db"
    file.write_bytes(b"no database" * 1000)
    thread = threading.Thread(target=harness.host.engine.run, args=(run_id,))
    thread.start()
    until(lambda: run(harness, run_id).error)
    assert "file is not a database" in str(run(harness, run_id).error)
    assert run(harness, run_id).state == "pending"
    file.unlink()
    thread.join()
    assert (run(harness, run_id).state, run(harness, run_id).error) == ("succeeded", None)


def test_settings_reject_an_engine_that_is_not_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    flags = {"data": "/x", "workflows": {"engine": "dbos", "workers": 3}}
    assert settings.read(flags, environment={}).workflows.workers == 3
    monkeypatch.setattr(settings, "find_spec", lambda _name: None)
    with pytest.raises(Invalid, match=r"settings\.workflows\.engine.*pip install '\.\[workflows\]'"):
        settings.read(flags, environment={})


def test_a_worker_without_dbos_names_the_missing_extra(harness: HostHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dbos_engine, "find_spec", lambda _name: None)
    data = harness.directory / "data"
    with pytest.raises(InvalidDefinition, match=r"pipx install --force '\.\[workflows\]'"):
        dbos_engine.WorkerHandle(harness.store, data / "workflows.db", harness.host._pool.limits, data / "runners")
