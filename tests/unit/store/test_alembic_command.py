"""The `alembic` command works on the server's store, under the same rules as the server."""

from __future__ import annotations

import os
import shutil
import sqlite3
import subprocess
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.store.cluster import servers
from rmctl.store.db.schema import Schema
from rmctl.store.maintenance import backups
from rmctl.store.store import Store
from tests.architecture.tree import ROOT
from tests.support import postgres
from tests.support.forks import run_python

pytestmark = pytest.mark.slow
HEAD = Schema().head
NEXT = f"{int(HEAD) + 1:04}"
MAIN = "import sys; from alembic.config import main; main(sys.argv[1:])"
NEW_COLUMN = "import sqlalchemy as sa, rmctl.store.db.tables as t; t.meta.append_column(sa.Column('note', sa.Text)); "


@dataclass
class Checkout:
    """A copy of the migrations. `edit` is code that stands for a contributor's change to the tables."""

    root: Path
    edit: str = ""
    variables: dict[str, str] = field(default_factory=dict)

    @property
    def data(self) -> Path:
        return self.root / "data"

    def run(self, *args: str) -> subprocess.CompletedProcess[str]:
        variables = os.environ | {"RM_DATA": str(self.data), "RM_SERVER_STORE": ""} | self.variables
        return run_python(self.edit + MAIN, *args, cwd=self.root, env=variables)

    def output(self, *args: str) -> str:
        result = self.run(*args)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout

    def error(self, *args: str) -> str:
        result = self.run(*args)
        assert (result.returncode, result.stdout) == (1, "")
        (line,) = result.stderr.splitlines()
        return line

    def add_revision(self) -> None:
        self.edit = NEW_COLUMN
        self.output("revision", "--autogenerate", "-m", "Add a note")
        text = (self.root / "migrations" / "versions" / f"{NEXT}_add_a_note.py").read_text()
        assert [line.strip() for line in text.splitlines() if " op." in line] == [
            "op.add_column('meta', sa.Column('note', sa.Text(), nullable=True))"
        ]

    def files(self) -> dict[str, bytes]:
        return {path.name: path.read_bytes() for path in self.data.iterdir()}


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    shutil.copy(ROOT / "alembic.ini", tmp_path)
    shutil.copytree(ROOT / "migrations", tmp_path / "migrations")
    return Checkout(tmp_path)


def test_current_and_check_write_nothing(checkout: Checkout) -> None:
    Store.open(checkout.data, Threads(), WATCHES).close()
    before = checkout.files()
    assert checkout.output("current") == f"{HEAD} (head)\n"
    assert checkout.output("check") == "No new upgrade operations detected.\n"
    assert checkout.files() == before


def test_a_generated_revision_is_applied_after_a_backup_once_the_server_has_stopped(checkout: Checkout) -> None:
    with closing(Store.open(checkout.data, Threads(), WATCHES)):
        checkout.add_revision()
        assert f"another server (pid {os.getpid()}) owns {checkout.data}" in checkout.error("upgrade", "head")
    checkout.variables = {"RM_DATA": str(checkout.root / "elsewhere")}
    url = ("-x", f"url=sqlite:///{checkout.data}/state.db")
    checkout.output(*url, "upgrade", "head")
    assert checkout.output(*url, "current") == f"{NEXT} (head)\n"
    assert [backups.verify(path).schema for path in (checkout.data / "backups").iterdir()] == [HEAD]


@pytest.mark.needs("postgres")
def test_postgresql_is_upgraded_once_its_servers_have_stopped(checkout: Checkout) -> None:
    url = postgres.shared().create()
    checkout.variables = {"RM_SERVER_STORE": url}
    assert "there is no store at postgresql://" in checkout.error("check")
    with closing(postgres.open_store(url, checkout.data, Threads())) as store:
        store.write(lambda tx: servers.renew(tx, servers.Server(tx.server, "old", "", "", 0.0), 0))
        postgres.query(url, "UPDATE servers SET renewed_at = renewed_at + 3600")
        assert "stop old first" in checkout.error("upgrade", "head")
        checkout.add_revision()
        store.write(servers.leave)
    checkout.variables = {}
    checkout.output("-x", f"url={url}", "upgrade", "head")
    assert checkout.output("-x", f"url={url}", "check") == "No new upgrade operations detected.\n"
    assert postgres.query(url, "SELECT version_num FROM alembic_version") == [(NEXT,)]


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ("downgrade -1", "downgrade is not supported"),
        ("stamp base --purge", "stamp is not supported"),
        ("upgrade head --sql", "--sql is not supported"),
        ("upgrade 0019", 'cannot upgrade to "0019"'),
        ("-x uri=sqlite:///other.db upgrade head", '-x "uri": the only option is url=URL'),
        ("-x url= upgrade head", "-x url: expected sqlite:///DIRECTORY/state.db or postgresql://"),
        ("-x url=sqlite:///alembic.ini current", "cannot be read: file is not a database"),
        ("-x url=sqlite:///copy.db upgrade head", "only the state.db of a data directory can be upgraded"),
    ],
)
def test_a_refused_command_changes_nothing(checkout: Checkout, args: str, message: str) -> None:
    Store.open(checkout.data, Threads(), WATCHES).close()
    shutil.copy(checkout.data / "state.db", checkout.root / "copy.db")
    before = checkout.files()
    assert message in checkout.error(*args.split())
    assert checkout.files() == before


def test_a_newer_schema_is_named(checkout: Checkout) -> None:
    Store.open(checkout.data, Threads(), WATCHES).close()
    with closing(sqlite3.connect(checkout.data / "state.db")) as file, file:
        file.execute("UPDATE alembic_version SET version_num = '9999'")
    assert "the database has schema 9999" in checkout.error("current")


@pytest.mark.parametrize("args", ["current", "upgrade head"])
def test_a_missing_store_is_not_created(checkout: Checkout, args: str) -> None:
    assert f"there is no store at {checkout.data}/state.db" in checkout.error(*args.split())
    assert not checkout.data.exists()
