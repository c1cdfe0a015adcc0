"""Data directories and definition files written by released versions (see `tests/data/release.sh`)."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from rmctl.resources import registry

DATA = Path(__file__).resolve().parents[1] / "data"


def unpack(name: str, directory: Path) -> Path:
    shutil.copytree(DATA / name, directory, ignore=shutil.ignore_patterns("*.sql"), dirs_exist_ok=True)
    for dump in (DATA / name).glob("*.sql"):
        with closing(sqlite3.connect(directory / f"{dump.stem}.db")) as database:
            database.executescript(dump.read_text())
    return directory


def write_definition(project: Path, kind: str) -> Path:
    """Write the definition file for a custom kind that these directories use."""
    path = project / ".rm" / "resource-managers" / f"{kind}.resource_manager.py"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text((DATA / "custom_kind.py.txt").read_text().replace("KIND", kind))
    return path


def write_workflow(directory: Path) -> None:
    """Write the workflow that the DBOS runs in these directories use."""
    directory.mkdir(parents=True, exist_ok=True)
    shutil.copy(DATA / "dbos_workflow.py.txt", directory / "ship.workflow.py")


@contextmanager
def forgetting_kinds() -> Iterator[None]:
    """Reading a stored custom resource registers its kind in this process. Undo that afterwards."""
    known = set(registry.BY_NAME)
    try:
        yield
    finally:
        for name in registry.BY_NAME.keys() - known:
            del registry.BY_PLURAL[registry.BY_NAME.pop(name).plural]
