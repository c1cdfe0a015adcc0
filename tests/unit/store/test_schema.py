"""Schema migrations are atomic and preceded by a backup, and older releases reject the upgraded database."""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import sqlite3
import subprocess
import sys
from collections import Counter
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from alembic.script import ScriptDirectory

from rmctl.controllers.registry import WATCHES
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.store import changes, diagnosis, effects, events, history, queue, resources
from rmctl.store.auth import secrets
from rmctl.store.capacity import capacity_audit, device_bookings, ledger, placement_log
from rmctl.store.db.schema import Schema
from rmctl.store.errors import Refused
from rmctl.store.maintenance import backups, integrity, restore, upgrade_backup
from rmctl.store.specs import generations, managed_fields
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_spec
from tests.support.fake_environment import FakeClock
from tests.support.forks import run_python
from tests.support.schema_template import an_empty_database

ROOT = Path(__file__).resolve().parents[3]
SECOND = """
import os
import sqlalchemy as sa
from alembic import op

revision = "0028"
down_revision = "0027"


def upgrade() -> None:
    op.add_column("meta", sa.Column("note", sa.Text()))
    op.execute("UPDATE resources SET annotations = '{}'")
    if os.environ.get("DIE"):
        os.kill(os.getpid(), 9)
    op.create_index("ix_meta_note", "meta", ["note"])
"""
FILL = """
import os, sys
from pathlib import Path
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.schema import Schema
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_spec
store = Store.open(Path(sys.argv[1]), Threads(), WATCHES)
for name in ("a", "b", "c"):
    store.write(lambda tx: resources.create(tx, Ref("bundle", name, "default"), a_bundle()))
os.kill(os.getpid(), 9)
"""
OPEN = """
import sys
from pathlib import Path
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.store.db.schema import Schema
from rmctl.store.store import Store
Store.open(Path(sys.argv[1]), Threads(), WATCHES, migrations=Path(sys.argv[2])).close()
"""


def run(code: str, *arguments: Path, **environment: str) -> subprocess.CompletedProcess[str]:
    return run_python(code, *arguments, cwd=ROOT, env=os.environ | environment)


@pytest.fixture
def newer(tmp_path: Path) -> Path:
    """The migrations directory of a release with one more schema version."""
    directory = tmp_path / "migrations"
    shutil.copytree(ROOT / "migrations", directory, ignore=shutil.ignore_patterns("__pycache__"))
    (directory / "versions" / "0028_for_the_test.py").write_text(SECOND)
    return directory


@pytest.fixture(scope="session")
def killed_server(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("killed") / "data"
    assert run(FILL, directory).returncode == -9
    return directory


@pytest.fixture
def data(killed_server: Path, tmp_path: Path) -> Path:
    """The data directory of a killed server, with some writes only in the WAL."""
    return shutil.copytree(killed_server, tmp_path / "data")


def schema(data: Path) -> str:
    with closing(sqlite3.connect(data / "state.db")) as file:
        (version,) = file.execute("SELECT version_num FROM alembic_version").fetchone()
    return str(version)


def backup_files(data: Path) -> list[Path]:
    return sorted((data / "backups").iterdir())


def names(store: Store) -> list[str]:
    with store.read() as tx:
        return [bundle.name for bundle in resources.list_all(tx, "bundle")]


@pytest.mark.req("S18", "B114")
@pytest.mark.slow
def test_an_interrupted_upgrade_completes_and_the_older_release_then_rejects_it(
    data: Path, newer: Path, clock: FakeClock
) -> None:
    killed = run(OPEN, data, newer, DIE="1")
    assert (killed.returncode, schema(data)) == (-9, "0027")
    (backup,) = backup_files(data)
    assert str(backup) in killed.stdout
    verified = backups.verify(backup)
    assert (verified.schema, verified.rows["resources"]) == ("0027", 3)

    Store.open(data, clock, WATCHES, migrations=newer).close()
    assert schema(data) == "0028"

    before = {path.name: path.read_bytes() for path in data.iterdir() if path.name.startswith("state.db")}
    with pytest.raises(Refused) as caught:
        Store.open(data, clock, WATCHES)
    assert "schema 0028" in str(caught.value)
    assert "up to 0027" in str(caught.value)
    assert str(max(backup_files(data))) in str(caught.value)
    assert {path.name: path.read_bytes() for path in data.iterdir() if path.name.startswith("state.db")} == before


@pytest.mark.req("S18")
@pytest.mark.slow
def test_an_older_release_rejects_a_newer_database_without_touching_it_or_its_wal(
    data: Path, newer: Path, clock: FakeClock
) -> None:
    run(OPEN, data, newer)
    leave = FILL.replace("WATCHES)", "WATCHES, migrations=Path(sys.argv[2]))").replace('"a", "b", "c"', '"d"')
    assert run(leave, data, newer).returncode == -9
    files = [data / "state.db", data / "state.db-wal"]
    before = [path.read_bytes() for path in files]
    with pytest.raises(Refused, match="schema 0028"):
        Store.open(data, clock, WATCHES)
    assert [path.read_bytes() for path in files] == before
    newer_again = Store.open(data, clock, WATCHES, migrations=newer)
    assert names(newer_again) == ["a", "b", "c", "d"]
    newer_again.close()


@pytest.mark.slow
def test_the_backup_of_a_migration_can_be_restored(data: Path, newer: Path, clock: FakeClock, tmp_path: Path) -> None:
    run(OPEN, data, newer)
    (backup,) = backup_files(data)
    shutil.copy(backup, tmp_path / "state.db")
    store = Store.open(tmp_path, clock, WATCHES)
    assert names(store) == ["a", "b", "c"]
    store.close()


def checkpoint_wal(data: Path) -> None:
    """Shuts down cleanly, which removes the WAL."""
    Store.open(data, FakeClock(), WATCHES).close()
    assert not (data / "state.db-wal").exists()


def lose_wal(data: Path) -> None:
    """Writes more changes, kills the server, and deletes the WAL."""
    checkpoint_wal(data)
    assert run(FILL.replace('"a", "b", "c"', '"d", "e"'), data).returncode == -9
    (data / "state.db-wal").unlink()


def test_a_deleted_wal_is_detected_and_a_restore_continues_without_it(data: Path, clock: FakeClock) -> None:
    lose_wal(data)
    for _ in range(2):
        with pytest.raises(Refused, match="it ends at revision 6, but revision 10 was stored") as error:
            Store.open(data, clock, WATCHES)
        assert diagnosis.check(data) == ("FAIL", str(error.value))
    arguments = shlex.split(str(error.value).partition("To continue without them: ")[2])
    assert arguments == ["rmctl", "restore", str(data / "state.db"), "--replace", "--data", str(data)]
    restore.restore(data / "state.db", data, by="me", now=1.0, replace=True)
    for _ in range(2):
        store = Store.open(data, clock, WATCHES)
        assert names(store) == ["a", "b", "c"]
        with store.read() as tx:
            assert backups.last(tx) is None
        store.close()


def test_putting_the_wal_back_recovers_the_changes(data: Path, clock: FakeClock, tmp_path: Path) -> None:
    log_file = data / "state.db-wal"
    log_file.rename(tmp_path / "kept")
    with pytest.raises(Refused, match="it ends at revision 0, but revision 6 was stored"):
        Store.open(data, clock, WATCHES)
    (tmp_path / "kept").rename(log_file)
    store = Store.open(data, clock, WATCHES)
    assert names(store) == ["a", "b", "c"]
    store.close()


def test_a_database_that_lost_all_its_changes_repeats_no_revision(data: Path, clock: FakeClock) -> None:
    (data / "state.db-wal").unlink()
    restore.restore(data / "state.db", data, by="me", now=1.0, replace=True)
    store = Store.open(data, clock, WATCHES)
    store.write(lambda tx: resources.create(tx, Ref("bundle", "z", "default"), a_bundle()))
    with store.read() as tx:
        assert changes.head(tx) > restore.REVISION_GAP
    store.close()


def test_restoring_a_backup_again_repeats_no_revision(data: Path, clock: FakeClock, tmp_path: Path) -> None:
    Store.open(data, clock, WATCHES).close()
    backup = Path(shutil.copy(data / "state.db", tmp_path / "backup.db"))
    revisions = []
    for now in (1.0, 2.0):
        restore.restore(backup, data, by="me", now=now, replace=True)
        store = Store.open(data, clock, WATCHES)
        store.write(lambda tx: resources.create(tx, Ref("bundle", "z", "default"), a_bundle()))
        revisions.append(store.write(changes.head))
        store.close()
    assert revisions[1] > revisions[0]


def test_a_restored_job_repeats_no_generation_and_stays_reconciled(data: Path, clock: FakeClock) -> None:
    ref = Ref("job", "b.primary.web", "default")
    store = Store.open(data, clock, WATCHES)
    store.write(lambda tx: resources.create(tx, ref, a_job_spec()))
    ready = JobStatus(run_generation=1, conditions=(condition("Ready", True, "Running"),))
    store.write(lambda tx: resources.replace_status(tx, resources.get(tx, ref), ready))
    store.close()
    restore.restore(data / "state.db", data, by="me", now=5000.0, replace=True)
    store = Store.open(data, clock, WATCHES)
    with store.read() as tx:
        job = resources.get(tx, ref)
        assert integrity.verify(tx) == ()
    store.close()
    (ready_condition,) = job.status.conditions
    assert (job.generation, job.status.observed_generation, ready_condition.observed_generation) == (5000, 5000, 5000)
    assert job.status.run_generation == 1


def checkpoint_by_hand(data: Path) -> None:
    """Simulates an operator who opens a killed server's database with the `sqlite3` shell."""
    with closing(sqlite3.connect(data / "state.db")) as file:
        file.execute("SELECT count(*) FROM resources").fetchone()
    assert not (data / "state.db-wal").exists()


def put_backup(data: Path) -> None:
    """Follows the rollback procedure in the upgrade guide."""
    store = Store.open(data, FakeClock(), WATCHES)
    backups.make(store.engine, data / "copy.db")
    store.write(lambda tx: resources.create(tx, Ref("bundle", "z", "default"), a_bundle()))
    store.close()
    (data / "copy.db").replace(data / "state.db")


def forget_revision(data: Path) -> None:
    """Rewrites the lock file in the format of a release that records no revision."""
    lock = json.loads((data / "lock").read_text())
    (data / "lock").write_text(json.dumps({"pid": lock["pid"], "store": lock["store"]}))


@pytest.mark.parametrize(
    "treat",
    [lambda _data: None, checkpoint_wal, checkpoint_by_hand, put_backup, forget_revision, diagnosis.check],
    ids=["killed", "stopped", "merged", "backup", "older release", "doctor"],
)
@pytest.mark.slow
def test_a_database_that_lost_nothing_opens(data: Path, clock: FakeClock, treat: Callable[[Path], object]) -> None:
    treat(data)
    for _ in range(2):
        assert diagnosis.check(data)[0] == "ok"
        store = Store.open(data, clock, WATCHES)
        assert names(store) == ["a", "b", "c"]
        store.close()


def test_the_install_path_may_contain_special_characters(newer: Path, tmp_path: Path) -> None:
    directory = newer.rename(tmp_path / "a%2Fb #c?")
    assert Schema(directory).head == "0028"


def test_a_restored_file_is_the_newest_backup(data: Path, clock: FakeClock, tmp_path: Path) -> None:
    store = Store.open(data, clock, WATCHES)
    backup = backups.make(store.engine, tmp_path / "monday.db")
    store.close()
    restore.restore(tmp_path / "monday.db", data, by="me", now=5.0, replace=True)
    store = Store.open(data, clock, WATCHES)
    with store.read() as tx:
        last = backups.last(tx)
    store.close()
    assert last == {
        "at": 5.0,
        "revision": backup.revision,
        "size": backup.size,
        "sha256": backup.sha256,
        "where": str(tmp_path / "monday.db"),
    }


def test_nothing_is_migrated_without_a_backup(data: Path, newer: Path, clock: FakeClock) -> None:
    (data / "backups").write_text("a file stands in the way")
    with pytest.raises(
        Refused, match="cannot migrate the database from schema 0027 to 0028, because the backup failed"
    ):
        Store.open(data, clock, WATCHES, migrations=newer)
    assert schema(data) == "0027"


def test_a_new_database_needs_no_backup(tmp_path: Path, clock: FakeClock) -> None:
    Store.open(tmp_path, clock, WATCHES).close()
    assert not (tmp_path / "backups").exists()


def test_backups_taken_during_writes_are_consistent(store: Store, tmp_path: Path) -> None:
    def fill() -> None:
        for number in range(40):
            store.write(partial(resources.create, ref=Ref("bundle", f"b-{number}", "default"), document=a_bundle()))

    writer = store._environment.spawn("filler", fill)
    snapshots = [backups.make(store.engine, tmp_path / f"copy-{number}.db") for number in range(8)]
    writer.join()
    counts = [backup.rows["resources"] for backup in snapshots]
    assert counts == sorted(counts)


def test_a_corrupt_backup_is_rejected(store: Store, tmp_path: Path) -> None:
    store.write(lambda tx: resources.create(tx, Ref("bundle", "a", "default"), a_bundle()))
    flipped, cut = (tmp_path / f"{name}.db" for name in ("flipped", "cut"))
    for path in (flipped, cut):
        backups.make(store.engine, path)
    with closing(sqlite3.connect(flipped)) as file:
        file.execute("UPDATE resources SET spec = replace(spec, 'sleep', 'sloep')")
        file.commit()
    cut.write_bytes(cut.read_bytes()[:-4096])
    with pytest.raises(Refused, match="bundle/a: stored row does not match its checksum"):
        backups.verify(flipped)
    with pytest.raises(Refused, match=r"malformed|damaged"):
        backups.verify(cut)


def test_two_backups_are_retained_per_schema(store: Store, tmp_path: Path) -> None:
    for now in (100.0, 200.0, 300.0):
        upgrade_backup.create(store.engine, tmp_path, "0005", Schema(), now)
    assert [path.name for path in backup_files(tmp_path)] == [f"schema-0005-{at}.db" for at in (200, 300)]


def released(directory: Path, version: str) -> Path:
    """Creates a data directory from the database dump of a release with this schema version."""
    directory.mkdir()
    with closing(sqlite3.connect(directory / "state.db")) as file:
        file.executescript((ROOT / "tests" / "data" / f"schema-{version}.sql").read_text())
    return directory


def test_claims_of_an_older_release_survive_the_upgrade(tmp_path: Path) -> None:
    """`schema-0003.sql` contains a node with two GPUs, a job and two future reservations."""
    data = released(tmp_path / "data", "0003")
    with closing(Store.open(data, FakeClock(), WATCHES)) as store, store.read() as tx:
        claims = ledger.list_allocations(tx)
        assert [(claim.id, claim.holder, claim.inside) for claim in claims] == [
            ("j1", None, None),
            ("mine-0", "default/b.primary.web", None),
            ("night-0", "default/train", None),
        ]
        logged = placement_log.allocations_at(tx, placement_log.head(tx))
        assert sorted(logged, key=lambda claim: claim.id) == list(claims)
        assert placement_log.devices_at(tx, placement_log.head(tx)) == device_bookings.all_devices(tx)
        assert [device.id for device in device_bookings.devices_of(tx, "n")] == ["g0", "g1"]
    assert next(iter(backup_files(data))).name.startswith("schema-0003")


def test_a_store_from_an_older_release_upgrades_without_data_loss(tmp_path: Path) -> None:
    """`make_store.sh` generates `schema-0005.sql`, and documents the fleet's history."""
    data = released(tmp_path / "data", "0005")
    with closing(Store.open(data, FakeClock(), WATCHES)) as store, store.read() as tx:
        refs = {str(resource.ref) for kind in resources.stored_kinds(tx) for resource in resources.list_all(tx, kind)}
        assert refs == {
            "bundle/held",
            "bundle/hello",
            "bundle/large",
            "job/held/primary/once",
            "job/held/primary/web",
            "job/hello/primary/once",
            "job/hello/primary/web",
            "job/large/primary/encode",
            "node/box",
            "pool/default",
            "reservation/night",
            "schedule/mornings",
        }
        web = resources.get(tx, Ref("job", "hello.primary.web", "default"))
        assert (web.generation, web.status.phase) == (2, "running")
        earlier = history.resources_before(tx, web.resource_version, "job")[web.ref]
        assert int(earlier["metadata"]["resourceVersion"]) < web.resource_version
        assert {event.type for event in events.list_for(tx, web.ref)} >= {"ResourceCreated", "SpecChanged"}
        assert {(row.kind, row.name) for row in queue.list_all(tx)} == {
            ("job", "large.primary.encode"),
            ("node", "box"),
            ("reservation", "night"),
            ("schedule", "mornings"),
        }
        assert Counter((effect.kind, effect.state) for effect in effects.list_all(tx)) == {
            ("StartJob", "applied"): 3,
            ("StopJob", "applied"): 1,
            ("StartJob", "pending"): 2,
        }
        assert [(secret.name, secret.key) for secret in secrets.list_all(tx)] == [("api", "token")]
        assert sorted(claim.owner.name for claim in ledger.list_allocations(tx)) == [
            "held.primary.once",
            "held.primary.web",
            "hello.primary.web",
            "night",
        ]
        assert capacity_audit.audit(tx) == ()
        assert integrity.verify(tx) == ()
    assert backups.verify(data / "state.db").rows["resources"] == len(refs)


def test_an_in_progress_job_migration_survives_the_upgrade(tmp_path: Path) -> None:
    """In `schema-0007.sql`, also from `make_store.sh`, `shelf` was drained and `web` is now moving to it."""
    data = released(tmp_path / "data", "0007")
    with closing(Store.open(data, FakeClock(), WATCHES)) as store, store.read() as tx:
        assert integrity.verify(tx) == ()
        (move,) = resources.list_all(tx, "migration")
        assert (move.spec.job, move.spec.target_node_id) == ("hello/primary/web", "shelf")
        web = resources.get(tx, Ref("job", "hello.primary.web", "default"))
        claims = [claim.node for claim in ledger.list_allocations(tx) if claim.owner == web.ref]
        assert sorted(claims) == ["box", "shelf"]
        pending = [(effect.kind, effect.owner.name) for effect in effects.list_all(tx) if effect.state == "pending"]
        assert sorted(pending) == [
            ("PrepareJob", "hello.primary.web"),
            ("StartJob", "held.primary.once"),
            ("StartJob", "held.primary.web"),
        ]
        (drain,) = resources.list_all(tx, "drain")
        assert (drain.status.phase, drain.is_active) == ("done", False)


def test_a_spec_that_an_older_release_stored_can_be_restored(tmp_path: Path) -> None:
    data = released(tmp_path / "data", "0007")
    with closing(Store.open(data, FakeClock(), WATCHES)) as store:
        hello = Ref("bundle", "hello", "default")
        with store.read() as tx:
            before = resources.get(tx, hello)
            owners = managed_fields.everything(tx, before.uid)
            assert generations.of(tx, before.uid) == ()
        store.write(lambda tx: resources.replace(tx, resources.get(tx, hello), document=a_bundle()))
        with store.read() as tx:
            (earlier,) = generations.of(tx, before.uid)
        assert (earlier.number, earlier.document, earlier.owners) == (before.generation, before.document, owners)
        assert earlier.ready_at is not None


def test_spec_history_survives_the_upgrade(tmp_path: Path) -> None:
    """`schema-0009.sql` comes from the same script: `hello` was labelled, and its job `web` restarted."""
    data = released(tmp_path / "data", "0009")
    with closing(Store.open(data, FakeClock(), WATCHES)) as store, store.read() as tx:
        assert integrity.verify(tx) == ()
        (schedule,) = resources.list_all(tx, "schedule")
        assert [generation.number for generation in generations.of(tx, schedule.uid)] == [1]
        web = resources.get(tx, Ref("job", "hello.primary.web", "default"))
        claims = [claim.node for claim in ledger.list_allocations(tx) if claim.owner == web.ref]
        assert (web.status.move.phase, sorted(claims)) == ("preparing", ["box", "shelf"])


def test_migration_files_are_named_after_their_revisions() -> None:
    scripts, schema = ScriptDirectory(ROOT / "migrations"), Schema()
    assert (schema.known, schema.head) == (
        {script.revision for script in scripts.walk_revisions()},
        scripts.get_current_head(),
    )


@pytest.mark.slow
def test_a_server_starts_without_importing_libraries_that_it_may_not_need(tmp_path: Path) -> None:
    libraries = {"alembic", "cryptography", "jinja2", "ruamel", "sqlalchemy.dialects.postgresql"}
    imported = f"sorted({libraries} & sys.modules.keys())"
    code = f"{OPEN}import rmctl.cli.server.composition\nprint({imported})"
    command = [sys.executable, "-c", code, tmp_path, ROOT / "migrations"]  # a fork would have imported them
    assert [subprocess.check_output(command, cwd=ROOT, text=True).split()[-1] for _ in range(2)] == ["[]", "[]"]


def test_a_new_database_has_the_same_schema_as_a_migrated_one() -> None:
    """Compares the clauses of each definition as a set, because a migration can only add a column at the end."""

    def definitions(build) -> dict[str, set[str]]:
        with an_empty_database() as connection:
            build(connection)
            rows = connection.exec_driver_sql("SELECT name, coalesce(sql, '') FROM sqlite_master").all()
        separator = re.compile(r" ?, | \( ?| \)|\)$")  # an added column may directly precede the last parenthesis
        return {name: set(separator.split(" ".join(sql.replace('"', "").split()))) for name, sql in rows}

    assert definitions(Schema().create) == definitions(Schema().migrate)


def test_a_new_database_has_its_indexes_in_the_same_order_as_a_migrated_one() -> None:
    """The order decides which index the query planner picks."""

    def indexes(build) -> list[object]:
        with an_empty_database() as connection:
            build(connection)
            query = "SELECT tbl_name, name FROM sqlite_master WHERE type = 'index' ORDER BY tbl_name, rowid"
            return connection.exec_driver_sql(query).all()

    assert indexes(Schema().create) == indexes(Schema().migrate)


def test_a_failed_migration_says_that_the_previous_release_still_works(tmp_path: Path, clock: FakeClock) -> None:
    head, migrations = Schema().head, shutil.copytree(ROOT / "migrations", tmp_path / "migrations")
    for revision, earlier in (("9998", head), ("9999", "9998")):
        (migrations / f"versions/{revision}_column.py").write_text(
            f"from alembic import op\nrevision, down_revision = {revision!r}, {earlier!r}\n"
            "def upgrade(): op.execute('ALTER TABLE resources ADD COLUMN twice TEXT')\n"
        )
    Store.open(tmp_path / "data", clock, WATCHES).close()
    with pytest.raises(Refused, match=f"migration from schema {head} to 9999 failed: duplicate .* still works"):
        Store.open(tmp_path / "data", clock, WATCHES, migrations=migrations)
    Store.open(tmp_path / "data", clock, WATCHES).close()
