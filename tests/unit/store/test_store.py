"""Opening a data directory requires an exclusive lock, a known schema and an intact database."""

from __future__ import annotations

import sqlite3
from pathlib import Path

import pytest
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

from rmctl.controllers.registry import WATCHES
from rmctl.store import resources
from rmctl.store.db.engine import file_system, library_warning, network_file_system, open_engine
from rmctl.store.db.schema import Schema
from rmctl.store.db.tables import metadata
from rmctl.store.errors import Corrupt, Refused
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.schema_template import an_empty_database


@pytest.mark.req("CV1", "B111")
def test_a_second_server_is_rejected_with_the_pid_of_the_first(store: Store, clock: FakeClock) -> None:
    import os

    with pytest.raises(Refused, match=rf"another server \(pid {os.getpid()}\) owns "):
        Store.open(store.directory, clock, WATCHES)


@pytest.mark.req("CV1")
def test_a_second_server_is_rejected_even_without_the_lock_file(store: Store, clock: FakeClock) -> None:
    (store.directory / "lock").unlink()
    with pytest.raises(Refused, match=r"another server \(pid unknown\) owns "):
        Store.open(store.directory, clock, WATCHES)


@pytest.mark.req("CR9")
def test_close_unlocks_the_directory_and_is_idempotent(tmp_path: Path, clock: FakeClock) -> None:
    first = Store.open(tmp_path, clock, WATCHES)
    first.close()
    first.close()
    Store.open(tmp_path, clock, WATCHES).close()


def test_only_the_owner_may_read_the_database(tmp_path: Path, clock: FakeClock) -> None:
    store = Store.open(tmp_path, clock, WATCHES)
    modes = {path.name: path.stat().st_mode & 0o777 for path in tmp_path.glob("state.db*")}
    store.close()
    assert modes == {"state.db": 0o600, "state.db-wal": 0o600, "state.db-shm": 0o600}


@pytest.mark.parametrize("name", ["w?d", "x%2Fy", "C#", "a b&c=d;e"])
def test_a_data_directory_may_have_any_name(tmp_path: Path, clock: FakeClock, name: str) -> None:
    directory = tmp_path / name
    for _ in range(2):
        store = Store.open(directory, clock, WATCHES)
        assert (directory / "state.db").stat().st_mode & 0o777 == 0o600
        store.close()
    assert list(tmp_path.iterdir()) == [directory]


def test_opening_removes_group_and_world_permissions(tmp_path: Path, clock: FakeClock) -> None:
    Store.open(tmp_path, clock, WATCHES).close()
    (tmp_path / "state.db").chmod(0o644)
    Store.open(tmp_path, clock, WATCHES).close()
    assert (tmp_path / "state.db").stat().st_mode & 0o777 == 0o600


@pytest.mark.req("B114")
def test_a_newer_schema_is_rejected_and_left_unchanged(tmp_path: Path, clock: FakeClock) -> None:
    Store.open(tmp_path, clock, WATCHES).close()
    raw = sqlite3.connect(tmp_path / "state.db")
    raw.execute("UPDATE alembic_version SET version_num = '9999'")
    raw.commit()
    raw.close()
    with pytest.raises(Refused, match="schema 9999"):
        Store.open(tmp_path, clock, WATCHES)
    raw = sqlite3.connect(tmp_path / "state.db")
    assert raw.execute("SELECT version_num FROM alembic_version").fetchone() == ("9999",)
    raw.close()


@pytest.mark.req("B114")
def test_a_file_that_is_not_a_database_is_rejected(tmp_path: Path, clock: FakeClock) -> None:
    (tmp_path / "state.db").write_text("this is a text file, and not a short one at all, but no database\n" * 100)
    with pytest.raises(Refused, match="cannot be read"):
        Store.open(tmp_path, clock, WATCHES)


@pytest.mark.req("B114")
def test_a_truncated_database_is_rejected(tmp_path: Path, clock: FakeClock) -> None:
    Store.open(tmp_path, clock, WATCHES).close()
    path = tmp_path / "state.db"
    path.write_bytes(path.read_bytes()[:-4096])
    with pytest.raises(Refused, match=r"(is damaged|cannot be read)"):
        Store.open(tmp_path, clock, WATCHES)


@pytest.mark.req("B114")
@pytest.mark.parametrize("lose", [lambda path: path.write_bytes(b""), Path.unlink], ids=["emptied", "removed"])
def test_a_lost_database_is_not_replaced_by_a_new_one(tmp_path: Path, clock: FakeClock, lose) -> None:
    Store.open(tmp_path, clock, WATCHES).close()
    lose(tmp_path / "state.db")
    with pytest.raises(Refused, match="is empty, but this directory belongs to store 0000"):
        Store.open(tmp_path, clock, WATCHES)
    (tmp_path / "lock").unlink()
    Store.open(tmp_path, clock, WATCHES).close()


@pytest.mark.req("B114")
def test_an_empty_file_from_an_interrupted_first_start_becomes_a_new_store(tmp_path: Path, clock: FakeClock) -> None:
    (tmp_path / "state.db").touch()
    Store.open(tmp_path, clock, WATCHES).close()


@pytest.mark.req("B114")
def test_the_checksum_detects_a_flipped_bit_in_a_spec(tmp_path: Path, clock: FakeClock) -> None:
    store = Store.open(tmp_path, clock, WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    store.close()
    path = tmp_path / "state.db"
    content = path.read_bytes()
    path.write_bytes(content.replace(b"local-servers", b"local-serverr"))
    store = Store.open(tmp_path, clock, WATCHES)
    with store.read() as tx, pytest.raises(Corrupt, match="pool/local: stored row does not match its checksum"):
        resources.find(tx, POOL)
    store.close()


def test_the_migrations_create_exactly_the_declared_tables() -> None:
    with an_empty_database() as connection:
        Schema().migrate(connection)
        assert compare_metadata(MigrationContext.configure(connection), metadata) == []


@pytest.mark.req("B112")
def test_the_longest_matching_mount_point_determines_the_file_system(tmp_path: Path) -> None:
    mounts = tmp_path / "mountinfo"
    mounts.write_text(
        "20 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
        "21 20 0:40 / /srv rw - nfs4 server:/srv rw\n"
        "22 21 8:2 / /srv/disk rw - xfs /dev/sdb1 rw\n"
    )
    kinds = [
        file_system(Path(directory), str(mounts)) for directory in ("/srv/data", "/srv/disk/data", "/srvother", "/")
    ]
    assert kinds == ["nfs4", "xfs", "ext4", "ext4"]


@pytest.mark.parametrize(
    ("kind", "refused"),
    [("nfs4", True), ("gpfs", True), ("beegfs", True), ("vboxsf", True), ("fuseblk", False), ("ext4", False)],
)
def test_network_file_systems_are_recognized(tmp_path: Path, kind: str, refused: bool) -> None:
    mounts = tmp_path / "mountinfo"
    mounts.write_text(f"20 1 8:1 / / rw - {kind} source rw\n")
    assert network_file_system(Path("/srv/data"), str(mounts)) == (kind if refused else None)


@pytest.mark.req("B116")
def test_library_versions_with_the_wal_reset_bug_cause_a_warning() -> None:
    versions = [(3, 40, 1), (3, 51, 2), (3, 51, 3), (3, 53, 0), (3, 50, 6), (3, 50, 7), (3, 44, 5), (3, 44, 6)]
    warned = [library_warning(version) is not None for version in versions]
    assert warned == [True, True, False, False, True, False, True, False]


@pytest.mark.slow
def test_concurrent_read_modify_write_loses_no_updates(tmp_path: Path) -> None:
    """The driver's default transaction mode would silently lose most of these updates."""
    import multiprocessing

    path = tmp_path / "counter.db"
    raw = sqlite3.connect(path)
    raw.execute("CREATE TABLE n (value)")
    raw.execute("INSERT INTO n VALUES (0)")
    raw.commit()
    raw.close()
    context = multiprocessing.get_context("spawn")
    processes = [context.Process(target=_count_up, args=(path, 200)) for _ in range(2)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    raw = sqlite3.connect(path)
    assert raw.execute("SELECT value FROM n").fetchone() == (400,)
    raw.close()


def _count_up(path: Path, times: int) -> None:
    from sqlalchemy import text

    engine = open_engine(path, synchronous="OFF")
    with engine.connect() as connection:
        for _ in range(times):
            with connection.begin():
                value = connection.execute(text("SELECT value FROM n")).scalar_one()
                connection.execute(text("UPDATE n SET value = :v"), {"v": value + 1})
