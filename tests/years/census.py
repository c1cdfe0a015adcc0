"""Measures everything in a server that could grow: its tables, its statuses and its containers in memory."""

from __future__ import annotations

import gc
import re
import sys
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from functools import partial
from types import MethodType
from typing import Any

from sqlalchemy import text

from rmctl.store.store import Store

CONTAINERS = (dict, list, set, frozenset, deque, tuple)
WORD = re.compile(r"[\w.:+-]+")


def measure_store(store: Store) -> Counter[str]:
    """Count rows, and the words of documents. Unlike bytes, words stay level when a counter gains a digit."""
    sizes: Counter[str] = Counter()
    with store.read() as tx:
        for (table,) in list(tx.execute(text("SELECT name FROM sqlite_master WHERE type = 'table'"))):
            sizes[f"table {table}"] = tx.execute(text(f'SELECT count(*) FROM "{table}"')).scalar_one()
        for kind, status in tx.execute(text("SELECT kind, status FROM resources")):
            sizes[f"status {kind}"] += len(WORD.findall(status))
        for name, value in tx.execute(text("SELECT name, value FROM meta")):
            sizes[f"meta {name.partition('/')[0]}"] += len(WORD.findall(value))
    return sizes


def measure_memory(*roots: object) -> Counter[str]:
    """Count the items in each attribute of the product's objects that `roots` or its modules can reach.

    The walk stops at any other object, so the records of the simulated agents and cloud do not count.
    """
    sizes: Counter[str] = Counter()
    pending = deque([*(("root", root) for root in roots), *_globals()])
    seen: dict[int, object] = {}
    while pending:
        name, value = pending.popleft()
        if id(value) in seen:
            continue
        seen[id(value)] = value
        if owner := _product_class(value):
            pending.extend((f"{owner}.{key}", item) for key, item in _attributes(value))
        if isinstance(value, CONTAINERS):
            sizes[name] += len(value)
            items: Iterable[object] = value.values() if isinstance(value, dict) else value
            pending.extend((name, item) for item in items)
        elif isinstance(value, MethodType | partial):  # a subscriber may be reachable only through its callback
            pending.extend((name, item) for item in gc.get_referents(value))
        elif hasattr(type(value), "cache_info") and value.cache_info().maxsize is None:
            sizes[name] += value.cache_info().currsize
    return sizes


def _globals() -> Iterator[tuple[str, Any]]:
    for name, module in sorted(sys.modules.items()):
        if name.startswith("rmctl."):
            yield from ((f"{name}.{key}", value) for key, value in vars(module).items() if not key.startswith("__"))


def _product_class(value: object) -> str:
    """Resources and records are immutable, and are counted by the containers that hold them."""
    for base in type(value).__mro__:
        module = str(base.__module__)
        if module.startswith("rmctl.") and not module.startswith("rmctl.resources."):
            return base.__name__
    return ""


def _attributes(value: object) -> Iterator[tuple[str, Any]]:
    yield from getattr(value, "__dict__", {}).items()
    for base in type(value).__mro__:
        yield from ((slot, getattr(value, slot, None)) for slot in vars(base).get("__slots__", ()))
