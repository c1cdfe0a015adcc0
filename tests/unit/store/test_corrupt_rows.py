"""Corrupt rows and incomplete backups are found and named."""

from __future__ import annotations

import shutil
import sqlite3
import subprocess
import sys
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
from tests.support.fake_environment import Clocked

CHANNEL = Ref("bundle", "ch-1", "default")


def fill(store: Store) -> None:
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    store.write(lambda tx: resources.create(tx, CHANNEL, a_bundle()))


@pytest.fixture
def rotten(tmp_path: Path) -> Path:
    """A folder whose pool has one other letter; the structure of the file is whole."""
    store = Store.open(tmp_path, Clocked(), WATCHES)
    fill(store)
    store.close()
    with closing(sqlite3.connect(tmp_path / "state.db")) as file, file:
        file.execute("UPDATE resources SET spec = replace(spec, 'servers', 'serverr') WHERE kind = 'pool'")
    return tmp_path


def test_a_corrupt_row_is_named_without_a_server(rotten: Path) -> None:
    told = "1 resource is corrupt: pool/local; restore a backup with rmctl restore"
    assert diagnosis.check(rotten) == ("FAIL", told)


def test_a_corrupt_row_is_named_while_a_server_runs(rotten: Path) -> None:
    store = Store.open(rotten, Clocked(), WATCHES)
    with store.read() as tx:
        facts = diagnosis.content(tx)
    store.close()
    (found,) = [one for one in database(facts) if one.what == "resources"]
    assert (found.state, "pool/local" in found.told) == ("FAIL", True)


def test_an_intact_database_passes_the_check(tmp_path: Path) -> None:
    store = Store.open(tmp_path, Clocked(), WATCHES)
    fill(store)
    with store.read() as tx:
        assert diagnosis.content(tx)["rotten"] == []
    store.close()
    assert diagnosis.check(tmp_path)[0] == "ok"


def test_a_server_that_cannot_start_because_of_a_corrupt_row_says_what_to_do(rotten: Path) -> None:
    command = [sys.executable, "-m", "rmctl", "server", "--data", str(rotten)]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    said = "rmctl: error: pool/local: stored row does not match its checksum: rmctl doctor --data"
    assert ran.returncode == 5
    assert ran.stderr.splitlines()[-1].startswith(said)


def test_a_data_folder_that_cannot_be_created_is_named(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    command = [sys.executable, "-m", "rmctl", "server", "--data", str(tmp_path / "file")]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert ran.returncode == 5
    assert ran.stderr.splitlines()[-1] == f"rmctl: error: {tmp_path}/file: file exists"


def test_a_database_that_cannot_be_written_is_named(tmp_path: Path) -> None:
    Store.open(tmp_path, Clocked(), WATCHES).close()
    limited = ["prlimit", f"--fsize={40 * 1024}", sys.executable, "-m", "rmctl", "server", "--data", str(tmp_path)]
    ran = subprocess.run(limited, capture_output=True, text=True, check=False)
    assert ran.returncode == 5
    assert ran.stderr.splitlines()[-1] == f"rmctl: error: {tmp_path}/state.db: disk I/O error"


def test_a_database_without_its_log_is_not_accepted_as_a_backup(tmp_path: Path) -> None:
    """What a killed server wrote last stands in the log alone: restored without it, it would be lost unseen."""
    live, copy = tmp_path / "live", tmp_path / "copy"
    store = Store.open(live, Clocked(), WATCHES)
    fill(store)
    copy.mkdir()
    for suffix in ("", "-wal"):
        shutil.copy(live / f"state.db{suffix}", copy / f"state.db{suffix}")
    store.close()
    with pytest.raises(Refused, match=r"the last writes are in state\.db-wal beside it"):
        backups.verify(copy / "state.db")
    with pytest.raises(Refused, match="the last writes are in"):
        restore.restore(copy / "state.db", tmp_path / "new", by="me", now=1.0)
    assert not (tmp_path / "new").exists()


def test_restoring_a_backup_twice_never_repeats_a_revision(tmp_path: Path) -> None:
    """Else a watch of the first one would go on in the second, over writes that never happened there."""
    store = Store.open(tmp_path / "live", Clocked(), WATCHES)
    fill(store)
    backups.make(store.engine, tmp_path / "copy.db")
    store.close()

    def heads(now: float) -> tuple[int, int]:
        restore.restore(tmp_path / "copy.db", tmp_path / "live", by="me", now=now, replace=True)
        restored = Store.open(tmp_path / "live", Clocked(now), WATCHES)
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
