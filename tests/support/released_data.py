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
    shutil.copytree(DATA / name, directory, ignore=shutil.ignore_patterns("state.sql"), dirs_exist_ok=True)
    with closing(sqlite3.connect(directory / "state.db")) as database:
        database.executescript((DATA / name / "state.sql").read_text())
    return directory


def write_definition(project: Path, kind: str) -> Path:
    """Write the definition file for a custom kind that these directories use."""
    path = project / ".rm" / "resource-managers" / f"{kind}.resource_manager.py"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text((DATA / "custom_kind.py.txt").read_text().replace("KIND", kind))
    return path


@contextmanager
def forgetting_kinds() -> Iterator[None]:
    """Reading a stored custom resource registers its kind in this process. Undo that afterwards."""
    known = set(registry.BY_NAME)
    try:
        yield
    finally:
        for name in registry.BY_NAME.keys() - known:
            del registry.BY_PLURAL[registry.BY_NAME.pop(name).plural]
