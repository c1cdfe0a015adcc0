"""Store functions reach the writer's cache only through CachedTable and CachedResources."""

from __future__ import annotations

import re
from importlib import import_module

from rmctl.store.db.statements import Statement
from tests.architecture.tree import PACKAGES, modules, relative_path

DIRECT_ACCESS = re.compile(r"\b(tx|part|draft)\.cache\b|\bdb\.cache import|\bdb import .*\bcache\b")
ALLOWED_MODULES = {
    "store/cluster/writer.py",  # a Writer, which owns a cache
    "store/draft.py",  # a Tx, which owns a cache
    "store/maintenance/memory_audit.py",  # compares the cache with the database
    "store/partial_copy.py",  # a Cache, which loads what it misses from a snapshot
    "store/store.py",  # creates the cache of its writer
}


def test_only_store_db_touches_the_cache() -> None:
    touching = {
        relative_path(path) for path in modules(*PACKAGES) if DIRECT_ACCESS.search(path.read_text(encoding="utf-8"))
    }
    assert {path for path in touching if not path.startswith("store/db/")} == ALLOWED_MODULES


def test_only_cached_resources_prepares_writes_to_resources_and_labels() -> None:
    """Tx.write relies on that module to update the cache after these statements."""
    names = (f"rmctl.{relative_path(path).removesuffix('.py').replace('/', '.')}" for path in modules("store"))
    writers = {
        name
        for name in names
        if not name.endswith("__init__")
        for value in vars(import_module(name)).values()
        if isinstance(value, Statement) and value.table in ("resources", "labels")
    }
    assert writers == {"rmctl.store.db.cached_resources"}
