"""Measures gets, list pages and writes on a store that holds a very large number of 2 KB resources."""

from __future__ import annotations

import itertools
import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from random import Random
from statistics import median

from sqlalchemy import insert

from benchmarks.results import BenchmarkResult, interleaved, percentile
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.store import listing, resources
from rmctl.store.db.engine import DATABASE
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import resources as table
from rmctl.store.db.transaction import Tx
from rmctl.store.resource_rows import AnyResource, checksum, row_of, with_texts
from rmctl.store.store import Store

ROWS = 200_000
BASELINE_ROWS = 10_000
FILL = 20_000
READS = 2_000
PAGE = 500
UPDATES = 400
ROUNDS = 7
DOCUMENT = {"images": [f"registry.example/team/image-{number:03}:NUMBER" for number in range(45)]}
"""About 2 KB of JSON. NUMBER makes each document unique."""
TEMPLATES = ("template", "default")
INSERT = prepared(insert(table))
BY_NAME = "SELECT * FROM resources WHERE kind = 'template' AND project = 'default' AND name = ?"
SELECT_PAGE = (
    "SELECT * FROM resources WHERE kind = 'template' AND project = 'default' AND name > ? ORDER BY name LIMIT ?"
)


class PopulatedStore:
    """A store with many templates, and a plain sqlite3 connection to its database."""

    def __init__(self, directory: Path, rows: int) -> None:
        self.rows = rows
        self.directory = directory
        self.store = Store.open(directory, Threads(), WATCHES)
        self.random = Random(rows)
        first = self.store.write(lambda tx: resources.create(tx, ref(0), DOCUMENT))
        for start in range(1, rows, FILL):
            self.store.write(partial(_copy, first=first, numbers=range(start, min(start + FILL, rows))))
        self.store._writing.driver.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        self.raw = sqlite3.connect(directory / DATABASE, isolation_level=None)
        self._step = itertools.count()
        self.waits: list[float] = []

    def names(self, count: int) -> list[str]:
        return [f"t{self.random.randrange(self.rows)}" for _ in range(count)]

    def updates(self) -> int:
        for name in self.names(UPDATES):
            began = time.perf_counter()
            self.store.write(partial(_relabel, name=name, annotation=str(next(self._step))))
            self.waits.append(time.perf_counter() - began)
        return UPDATES

    def close(self) -> None:
        self.raw.close()
        self.store.close()


def measure(rows: int = ROWS) -> Iterator[BenchmarkResult]:
    """The goals are for a million rows: `size=1000000`."""
    with tempfile.TemporaryDirectory() as directory:
        many = PopulatedStore(Path(directory) / "many", rows)
        few = PopulatedStore(Path(directory) / "few", BASELINE_ROWS)
        label = f"size: {rows:,}"
        yield _gets(f"{label} get", many)
        yield _pages(f"{label} page", many)
        small, large = interleaved(ROUNDS, few.updates, many.updates)
        share = large / small
        text_ = f"{share:.2f} × the rate at {BASELINE_ROWS:,} ({large:.0f} of {small:.0f}/s)"
        yield BenchmarkResult(f"{label} update", text_, "≥ 0.5 ×", share >= 0.5)
        log = (many.directory / f"{DATABASE}-wal").stat().st_size / 2**20
        tail_ms = percentile(many.waits, 0.999) * 1e3
        ok = log <= 64 and tail_ms <= 25
        yield BenchmarkResult(f"{label} log", f"{log:.1f} MB, write p99.9 {tail_ms:.1f} ms", "≤ 64 MB, ≤ 25 ms", ok)
        many.close()
        few.close()


def _gets(label: str, filled: PopulatedStore) -> BenchmarkResult:
    def raw(name: str) -> object:
        return filled.raw.execute(BY_NAME, (name,)).fetchone()

    with filled.store.read() as tx:
        theirs, ours = _alternate(
            filled.names(READS), raw, lambda name: resources.find(tx, Ref("template", name, "default"))
        )
    summary = f"{ours / theirs:.1f} × raw SQL ({ours * 1e6:.0f} of {theirs * 1e6:.0f} µs)"
    return BenchmarkResult(label, summary, "p50 ≤ 3 ×", ours <= 3 * theirs)


def _pages(label: str, filled: PopulatedStore) -> BenchmarkResult:
    def raw(name: str) -> object:
        return filled.raw.execute(SELECT_PAGE, (name, PAGE)).fetchall()

    with filled.store.read() as tx:
        after = filled.names(READS // 50)
        theirs, ours = _alternate(
            after, raw, lambda name: list(map(listing.text_of, listing.page(tx, *TEMPLATES, ("default", name), PAGE)))
        )
    summary = f"{ours / theirs:.1f} × raw SQL ({ours * 1e3:.1f} of {theirs * 1e3:.1f} ms)"
    return BenchmarkResult(label, summary, "p50 ≤ 2 ×", ours <= 2 * theirs)


def _alternate(names: list[str], *sides: Callable[[str], object]) -> list[float]:
    """Return each side's median seconds. The sides take turns going first, so that both read uncached pages."""
    seconds: list[list[float]] = [[] for _ in sides]
    for number, name in enumerate(names):
        order = list(enumerate(sides))
        for side, work in order if number % 2 else reversed(order):
            began = time.perf_counter()
            work(name)
            seconds[side].append(time.perf_counter() - began)
    return [median(side) for side in seconds]


def ref(number: int) -> Ref:
    return Ref("template", f"t{number}", "default")


def _copy(tx: Tx, first: AnyResource, numbers: range) -> None:
    row = row_of(with_texts(first))
    shared = {"kind": "template", "project": "default", "owner": None, "created_at": first.created_at}
    rows = []
    for number in numbers:
        spec = row["spec"].replace("NUMBER", str(number))
        clone = {**row, "spec": spec, "uid": f"{number:08}-0000-4000-8000-000000000000", "name": f"t{number}", **shared}
        rows.append({**clone, "checksum": checksum(clone)})
    tx.write(INSERT, rows)


def _relabel(tx: Tx, name: str, annotation: str) -> None:
    template = resources.get(tx, Ref("template", name, "default"))
    resources.replace(tx, template, annotations={"step": annotation})
