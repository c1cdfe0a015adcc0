"""Exports a data directory as text, without secrets and without anything that identifies this machine.

    python tests/data/export_store.py DATA_DIRECTORY TARGET_DIRECTORY

The token of each user becomes `token of NAME`, and each secret in PEM format becomes `not a real PEM file`.
"""

from __future__ import annotations

import json
import re
import sqlite3
import sys
from contextlib import closing
from pathlib import Path

from rmctl.store.queue import hashed
from rmctl.store.resource_rows import checksum

MACHINE = (
    (re.compile(r'"nics":\[(?:\{[^{}]*\},?)*\]'), '"nics":[]'),
    (re.compile(r'"(machine_id|machineId)":"[^"]*"'), r'"\1":"machine"'),
    (re.compile(r'"bootId":"[^"]*"'), '"bootId":"boot"'),
)
PEM_VALUE = re.compile(r'"-----BEGIN [^"]*"')
FOLLOW_PARENTS = """
UPDATE credentials SET parent = hashed('token of ' || node)
WHERE parent IN (SELECT hash FROM credentials WHERE purpose = 'user')
"""


def main(data: Path, target: Path) -> None:
    target.mkdir(exist_ok=True)
    with closing(sqlite3.connect(data / "state.db")) as store:
        store.row_factory = sqlite3.Row
        store.create_function("anonymous", 1, anonymous)
        store.create_function("hashed", 1, hashed)
        if "parent" in {column["name"] for column in store.execute("PRAGMA table_info(credentials)")}:
            store.execute(FOLLOW_PARENTS)
        store.executescript("""
            UPDATE node_facts SET boot_id = 'boot', inventory = anonymous(inventory);
            UPDATE resources SET status = anonymous(status);
            UPDATE changes SET document = anonymous(document);
            UPDATE credentials SET hash = hashed('token of ' || node) WHERE purpose = 'user';
        """)
        for row in store.execute("SELECT * FROM resources").fetchall():
            store.execute("UPDATE resources SET checksum = ? WHERE uid = ?", (checksum(row), row["uid"]))
        store.row_factory = None
        (target / "state.sql").write_text(dump(store, data))
    if (data / "workflows.db").exists():
        with closing(sqlite3.connect(data / "workflows.db")) as steps:
            (target / "workflows.sql").write_text(dump(steps, data))
    for secret in data.glob("secrets/*/*.json"):
        text = PEM_VALUE.sub('"not a real PEM file"', secret.read_text())
        assert all(value.startswith("not a real") for value in json.loads(text).values())
        copy = target / secret.relative_to(data)
        copy.parent.mkdir(parents=True, exist_ok=True)
        copy.write_text(text)


def dump(database: sqlite3.Connection, data: Path) -> str:
    """Errors name files in the temporary directory that holds `data`."""
    return "".join(f"{line}\n" for line in database.iterdump()).replace(str(data.parent), "/srv/rmctl")


def anonymous(text: str) -> str:
    for pattern, replacement in MACHINE:
        text = pattern.sub(replacement, text)
    return text


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
