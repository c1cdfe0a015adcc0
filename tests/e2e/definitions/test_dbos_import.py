"""The runs that 0.7.0 left on DBOS continue with their real results. `make_dbos_runs.sh` has recorded them."""

from __future__ import annotations

import json
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.operations.workflow_runs import control_run
from rmctl.resources.records.workflow_run import RunRecord
from rmctl.resources.version import VERSION as NEW
from rmctl.store import dbos_import, pauses, workflow_runs, workflow_steps
from rmctl.store.cluster.postgres import restore as postgres_restore
from rmctl.store.dbos_import import LOST_STEPS_CHECKPOINT, import_dbos_runs
from rmctl.store.maintenance import restore
from tests.support import postgres
from tests.support.definition_host import HostHarness, a_host_harness
from tests.support.fleet import a_fleet
from tests.support.released_data import DATA, forgetting_kinds, unpack, write_workflow
from tests.support.stores import ON_POSTGRES
from tests.support.waiting import until

pytestmark = pytest.mark.req("T45")
FIXTURE = "dbos-runs-0025"
OLD = "0.7.0"
WAITING = [OLD, "{'z': (1, b'2'), 'a': None}", [{}, None], f"broken in {OLD}", "Bearer ***", OLD, "yes", NEW]
RESULTS = {
    "waiting": WAITING,
    "succeeded": [OLD, OLD],
    "failed": [OLD, NEW, NEW],
    "forked": [OLD, OLD, "yes", NEW],
    "queued": [OLD, NEW, NEW],
    "retried": [OLD, 1, OLD, "yes", NEW],
    "nested": [OLD, [OLD, OLD], [NEW, OLD, "yes"], NEW],
    "job": [OLD, True, "yes", NEW],
    "killed": [OLD, NEW, NEW],
    "uncertain": [OLD, "yes", NEW],
}
"""The first and the last step of each case, and most others, return the version that executed them."""


class Runs:
    """Addresses each run by its key, which is its case in `dbos_workflow.py.txt`."""

    def __init__(self, harness: HostHarness) -> None:
        self.store = harness.store
        self.file = harness.directory / "data" / "workflows.db"
        self._scheduler = harness.host.engine

    def import_all(self) -> None:
        import_dbos_runs(self.store, self.file)

    def latest(self, key: str) -> RunRecord:
        with self.store.read() as tx:
            return max((run for run in workflow_runs.list_all(tx)[0] if run.key == key), key=lambda run: run.attempt)

    def execute(self, key: str) -> RunRecord:
        self._scheduler.run(self.latest(key).run_id)
        return self.latest(key)

    def control(self, key: str, action: str, value: Any = "yes") -> RunRecord:
        body = {"run": self.latest(key).run_id, "do": action, "value": value}
        self.store.write(lambda tx: control_run(tx, body, "test", "me"))
        return self.execute(key)

    def finish(self, key: str) -> Any:
        """Fork a finished run, or resume it once if it waits."""
        run = self.execute(key) if self.latest(key).completed_at is None else self.control(key, "fork")
        if run.state == "waiting":
            run = self.control(key, "resume")
        assert run.state == "succeeded", run
        return run.result

    def dump(self) -> list[Any]:
        with self.store.read() as tx:
            return [(run, workflow_steps.list_of(tx, run.run_id)) for run in workflow_runs.list_all(tx)[0]]


def edit(file: Path, statement: str) -> None:
    with closing(sqlite3.connect(file)) as database:
        database.executescript(statement)


@pytest.fixture
def runs(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Runs]:
    """The parameter is a statement that edits the released store. The path has a URL's metacharacters."""
    directory = tmp_path / "w?d%2F#"
    snapshot = unpack(FIXTURE, tmp_path / "snapshot") / "state.db"
    edit(snapshot, getattr(request, "param", ""))
    data = directory / "data"
    if ON_POSTGRES:
        postgres_restore.restore(
            snapshot, postgres.url_of(data), data, by="me", now=0, snapshot="latest", companions=snapshot.parent
        )
    else:
        restore.restore(snapshot, data, by="me", now=0, snapshot="latest", companions=snapshot.parent)
    with forgetting_kinds(), a_host_harness(directory) as harness:
        write_workflow(harness.workflows)
        harness.store.write(pauses.resume_effects)
        yield Runs(harness)


def test_every_run_in_a_restored_snapshot_finishes_without_repeating_a_step(runs: Runs) -> None:
    content = runs.file.read_bytes()
    runs.import_all()
    assert {run.engine for run, _ in runs.dump()} == {"store"}
    assert {key: runs.finish(key) for key in RESULTS} == RESULTS
    assert runs.file.read_bytes() == content


def test_an_import_that_was_cut_off_is_completed_once(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    before = runs.dump()
    with monkeypatch.context() as patch:
        patch.setattr(dbos_import, "_adopt", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            runs.import_all()
    assert runs.dump() == before
    runs.import_all()
    imported = runs.dump()
    edit(runs.file, """UPDATE operation_outputs SET output = '{"result": "stale"}'""")
    runs.import_all()
    assert runs.dump() == imported != before


DAMAGE = {
    "missing": Path.unlink,
    "not a database": lambda file: file.write_text("text" * 1000),
    "older than the store": lambda file: edit(file, "DELETE FROM operation_outputs WHERE function_id > 1"),
    "pickled": lambda file: edit(file, "UPDATE operation_outputs SET output = 'gASVAgAAAAAAAAB9lC4='"),
}


@pytest.mark.parametrize(
    "damage", ["missing", *(pytest.param(name, marks=pytest.mark.night) for name in list(DAMAGE)[1:])]
)
def test_a_run_with_lost_steps_waits_until_the_file_is_back(runs: Runs, damage: str) -> None:
    content = runs.file.read_bytes()
    DAMAGE[damage](runs.file)
    runs.import_all()
    assert runs.control("waiting", "resume").waits_for == LOST_STEPS_CHECKPOINT
    assert runs.control("succeeded", "fork").waits_for == LOST_STEPS_CHECKPOINT

    runs.file.write_bytes(content)
    runs.import_all()
    assert runs.execute("waiting").result == WAITING
    assert runs.execute("succeeded").result == [OLD, OLD]


def test_approval_repeats_the_lost_steps_but_no_manual_step_or_checkpoint(runs: Runs) -> None:
    runs.file.unlink()
    runs.import_all()
    assert not runs.file.exists()
    assert runs.control("waiting", "resume").waits_for == LOST_STEPS_CHECKPOINT
    repeated = [NEW, *WAITING[1:3], f"broken in {NEW}", "Bearer None", OLD, "yes", NEW]
    assert runs.control("waiting", "resume").result == repeated
    assert runs.control("waiting", "fork").result == repeated


BEFORE_THE_FIRST_CHECKPOINT = """
DELETE FROM workflow_steps WHERE name IN ('test', 'approval')
    AND run_id IN (SELECT run_id FROM workflow_runs WHERE request_key = 'retried');
UPDATE workflow_steps SET state = 'started', result = NULL, ended_at = NULL WHERE name = 'first';
UPDATE workflow_runs SET waits_for = 'first' WHERE request_key = 'retried' AND state = 'waiting';
"""
DURING_THE_FORKS_RETRY = """
CREATE TEMP VIEW fork AS SELECT run_id FROM workflow_runs WHERE request_key = 'forked' AND attempt = 2;
DELETE FROM workflow_steps WHERE name = 'approval' AND run_id IN fork;
UPDATE workflow_steps SET state = 'started', ended_at = NULL WHERE name = 'test' AND run_id IN fork;
UPDATE workflow_runs SET state = 'running', waits_for = NULL WHERE run_id IN fork;
"""
BEFORE_THE_FIRST_RESULT = "UPDATE workflow_steps SET state = 'started', ended_at = NULL WHERE name = 'build'"


@pytest.mark.parametrize("runs", [BEFORE_THE_FIRST_CHECKPOINT], ids=["older store"], indirect=True)
def test_a_step_that_a_restored_store_lacks_is_not_repeated(runs: Runs) -> None:
    runs.import_all()
    assert runs.control("retried", "resume", 1).waits_for == "approval"
    assert runs.finish("retried") == RESULTS["retried"]


@pytest.mark.parametrize("runs", [BEFORE_THE_FIRST_RESULT], ids=["killed server"], indirect=True)
def test_a_step_whose_end_only_dbos_has_recorded_is_not_repeated(runs: Runs) -> None:
    runs.import_all()
    assert runs.finish("killed") == RESULTS["killed"]


@pytest.mark.parametrize("runs", [DURING_THE_FORKS_RETRY], ids=["killed server"], indirect=True)
def test_a_fork_that_was_retrying_a_step_does_not_get_its_earlier_failure(runs: Runs) -> None:
    edit(runs.file, "DELETE FROM operation_outputs WHERE function_name = 'test' AND output NOT LIKE '%error%'")
    runs.import_all()
    assert runs.finish("forked") == [OLD, NEW, "yes", NEW]


@pytest.mark.slow
@pytest.mark.skipif(ON_POSTGRES, reason="reads the SQLite file")
def test_a_server_with_the_dbos_setting_imports_and_continues_the_runs() -> None:
    with a_fleet() as fleet:
        unpack(FIXTURE, fleet.directory)
        fleet.cwd = fleet.directory / "project"
        write_workflow(fleet.cwd / ".rm" / "workflows")
        (fleet.cwd / ".rm" / "resource-managers").mkdir()
        shutil.copy(DATA / "task_kind.py.txt", fleet.cwd / ".rm" / "resource-managers" / "task.resource_manager.py")
        settings = fleet.cwd / "server.toml"
        settings.write_text('workflows.engine = "dbos"\ndefinitions.loadSeconds = 120\n')
        fleet.server("--config", str(settings))
        listed = json.loads(fleet.rmctl("get", "runs", "-o", "json").out)["items"]
        (waiting,) = (run["id"] for run in listed if run["key"] == "waiting")
        assert fleet.rmctl("resume", "server").code == 0
        assert fleet.rmctl("runs", "resume", waiting, "--value", '"yes"', "--reason", "approved").code == 0
        with closing(sqlite3.connect(fleet.directory / "state.db")) as store:
            query = "SELECT result FROM workflow_runs WHERE run_id = ? AND completed_at IS NOT NULL"
            (result,) = until(lambda: store.execute(query, (waiting,)).fetchall())[0]
        assert json.loads(result) == WAITING
