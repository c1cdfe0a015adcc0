"""The database docs list every table and column, and their queries work while the server is running."""

from __future__ import annotations

import re
import subprocess
import sys
import textwrap
from pathlib import Path

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.tables import metadata as schema
from rmctl.store.store import Store
from tests.architecture.tree import ROOT
from tests.support.builders import POOL, a_bundle, a_pool
from tests.support.fake_environment import FakeClock

PAGE = (ROOT / "docs" / "internals" / "database.md").read_text(encoding="utf-8")
QUERIES = [textwrap.dedent(block) for block in re.findall(r"(?:^    .*\n)+", PAGE, re.MULTILINE) if "SELECT" in block]
READ = """
import json, sqlite3, sys
file = sqlite3.connect(f"file:{sys.argv[1]}?mode=ro", uri=True)
print(json.dumps([file.execute(query).fetchall() for query in sys.argv[2:]]))
"""


def documented_columns() -> dict[str, list[str]]:
    """Return each table's columns in the order in which they are documented."""
    rows = re.findall(r"^\| `(\w+)` \|[^|]*\|([^|]*)\|$", PAGE, re.MULTILINE)
    return {table: re.findall(r"`(\w+)`", re.sub(r"\([^)]*\)", "", columns)) for table, columns in rows}


@pytest.mark.req("T58")
def test_every_table_and_column_is_documented() -> None:
    actual = {table.name: [column.name for column in table.columns] for table in schema.tables.values()}
    assert documented_columns() == {**actual, "alembic_version": ["version_num"]}


@pytest.mark.req("T58")
def test_another_process_can_read_committed_data_while_the_store_is_open(tmp_path: Path) -> None:
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    store.write(lambda tx: resources.create(tx, POOL, a_pool()))
    store.write(lambda tx: ledger.set_capacity(tx, "node-a", "local", {"vcpu": (4000, 3000)}))
    store.write(lambda tx: resources.create(tx, Ref("bundle", "ch-1", "default"), a_bundle()))
    command = [sys.executable, "-c", READ, str(tmp_path / "state.db"), *QUERIES]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    due = "1970-01-01 00:16:40"
    assert result.stdout.strip() == (
        f'[[], [["pool", "local", "{due}", 0], ["bundle", "ch-1", "{due}", 0]], [], [["node-a", 3000]], '
        f'[[3, "ADDED", "{due}", 1]]]'
    )
    store.write(lambda tx: resources.create(tx, Ref("bundle", "ch-2", "default"), a_bundle()))
    store.close()
