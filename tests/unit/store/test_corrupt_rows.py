"""Corrupt rows and incomplete backups are detected and reported."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from rmctl.cli.diagnosis import database
from rmctl.controllers.registry import WATCHES
from rmctl.resources.names import Ref
from rmctl.store import changes, diagnosis, resources
from rmctl.store.errors import Refused
from rmctl.store.maintenance import backups, restore
from rmctl.store.store import Store
from tests.support.builders import POOL, a_bundle, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.forks import RMCTL, run_python

CHANNEL = Ref("bundle", "ch-1", "default")


def fill(store: Store) -> None:
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    store.write(lambda tx: resources.create(tx, CHANNEL, a_bundle()))


@pytest.fixture
def corrupt_database(tmp_path: Path) -> Path:
    """A data directory whose pool row has one altered character. The SQLite file is structurally intact."""
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    fill(store)
    store.close()
    with closing(sqlite3.connect(tmp_path / "state.db")) as file, file:
        file.execute("UPDATE resources SET spec = replace(spec, 'servers', 'serverr') WHERE kind = 'pool'")
    return tmp_path


def test_a_corrupt_row_is_reported_without_a_server(corrupt_database: Path) -> None:
    message = "1 resource is corrupt: pool/local; restore a backup with rmctl restore"
    assert diagnosis.check(corrupt_database) == ("FAIL", message)


def test_a_corrupt_row_is_reported_while_a_server_is_running(corrupt_database: Path) -> None:
    store = Store.open(corrupt_database, FakeClock(), WATCHES)
    with store.read() as tx:
        facts = diagnosis.content(tx)
    store.close()
    (finding,) = [check for check in database(facts) if check.what == "resources"]
    assert (finding.state, "pool/local" in finding.told) == ("FAIL", True)


def test_an_intact_database_passes_the_check(tmp_path: Path) -> None:
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    fill(store)
    with store.read() as tx:
        assert diagnosis.content(tx)["rotten"] == []
    store.close()
    assert diagnosis.check(tmp_path)[0] == "ok"


@pytest.mark.slow
def test_a_startup_failure_on_a_corrupt_row_suggests_a_remedy(corrupt_database: Path) -> None:
    result = run_python(RMCTL, "server", "--data", corrupt_database)
    message = "rmctl: error: pool/local: stored row does not match its checksum; run rmctl doctor --data"
    assert result.returncode == 5
    assert result.stderr.splitlines()[-1].startswith(message)


def test_failure_to_create_the_data_directory_reports_its_path(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    result = run_python(RMCTL, "server", "--data", tmp_path / "file")
    assert result.returncode == 5
    assert result.stderr.splitlines()[-1] == f"rmctl: error: {tmp_path}/file: file exists"


def test_an_unwritable_database_is_reported_with_its_path(tmp_path: Path) -> None:
    Store.open(tmp_path, FakeClock(), WATCHES).close()
    limit = "import resource; resource.setrlimit(resource.RLIMIT_FSIZE, (40 * 1024,) * 2)"
    result = run_python(f"{limit}; {RMCTL}", "server", "--data", tmp_path)
    assert result.returncode == 5
    assert result.stderr.splitlines()[-1] == f"rmctl: error: {tmp_path}/state.db: disk I/O error"


def test_a_database_with_an_unmerged_wal_is_rejected_as_a_backup(tmp_path: Path) -> None:
    """A killed server's last writes exist only in the WAL, so restoring without it would silently lose them."""
    live, copy = tmp_path / "live", tmp_path / "copy"
    store = Store.open(live, FakeClock(), WATCHES)
    fill(store)
    copy.mkdir()
    for suffix in ("", "-wal"):
        shutil.copy(live / f"state.db{suffix}", copy / f"state.db{suffix}")
    store.close()
    with pytest.raises(Refused, match=r"the latest writes are still in state\.db-wal"):
        backups.verify(copy / "state.db")
    with pytest.raises(Refused, match="the latest writes are still in"):
        restore.restore(copy / "state.db", tmp_path / "new", by="me", now=1.0)
    assert not (tmp_path / "new").exists()


def test_restoring_a_backup_twice_never_repeats_a_revision(tmp_path: Path) -> None:
    """Otherwise a watch opened after the first restore could resume after the second, on a different history."""
    store = Store.open(tmp_path / "live", FakeClock(), WATCHES)
    fill(store)
    backups.make(store.engine, tmp_path / "copy.db")
    store.close()

    def heads(now: float) -> tuple[int, int]:
        restore.restore(tmp_path / "copy.db", tmp_path / "live", by="me", now=now, replace=True)
        restored = Store.open(tmp_path / "live", FakeClock(now), WATCHES)
        try:
            with restored.read() as tx:
                before = changes.head(tx)
            restored.write(lambda tx: resources.create(tx, Ref("pool", "more"), a_pool()))
            with restored.read() as tx:
                return before, changes.head(tx)
        finally:
            restored.close()

    first, second = heads(1_800_000_000.0), heads(1_800_000_060.0)
    assert first[0] < first[1] < second[0]
