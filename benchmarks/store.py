"""Measures durable writes through the store, compared with plain sqlite3 at the same durability."""

from __future__ import annotations

import tempfile
import threading
import time
from pathlib import Path

from sqlalchemy import bindparam, text, update

from benchmarks.raw import raw_store, raw_writes
from benchmarks.results import BenchmarkResult, interleaved, percentile
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import meta
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store

STEP = prepared(update(meta).where(meta.c.name == bindparam("n")).values(value=meta.c.value + 1))
WRITES = 300
ROUNDS = 7


def measure() -> list[BenchmarkResult]:
    with tempfile.TemporaryDirectory() as directory:
        store = Store.open(Path(directory), Threads(), WATCHES)
        store.write(lambda tx: tx.write(text("INSERT INTO meta VALUES ('n', 0)")))
        raw = raw_store(Path(directory))
        waits: list[float] = []
        baseline, single, eight, many = interleaved(
            ROUNDS,
            raw_writes(raw),
            lambda: _writes(store, WRITES, []),
            lambda: _callers(store, 8, WRITES // 2, []),
            lambda: _callers(store, 64, WRITES // 5, waits),
        )
        p99 = percentile(waits, 0.99) * 1000
        raw.close()
        store.close()
    return [
        BenchmarkResult(
            "write: one caller",
            f"{single / baseline:.2f} × raw sqlite3 ({baseline:.0f}/s)",
            "≥ 0.70 ×",
            single / baseline >= 0.70,
        ),
        BenchmarkResult("write: 8 callers", f"{eight / baseline:.2f} × raw"),
        BenchmarkResult(
            "write: 64 callers", f"{many / baseline:.2f} × raw, p99 {p99:.1f} ms", "p99 ≤ 15 ms", p99 <= 15
        ),
    ]


def _step(tx: Tx) -> None:
    tx.write(STEP, {"n": "n"})


def _writes(store: Store, writes: int, waits: list[float]) -> int:
    for _ in range(writes):
        began = time.perf_counter()
        store.write(_step)
        waits.append(time.perf_counter() - began)
    return writes


def _callers(store: Store, callers: int, writes: int, waits: list[float]) -> int:
    threads = [threading.Thread(target=_writes, args=(store, writes, waits)) for _ in range(callers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return callers * writes
