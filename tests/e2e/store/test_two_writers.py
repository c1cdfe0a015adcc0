"""Two processes share one work queue, and each enqueued key is processed exactly once."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from functools import partial
from pathlib import Path

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.store import queue
from rmctl.store.store import Store
from tests.architecture.tree import ROOT
from tests.support.two_writers import driver

KEYS = 1000
ROUNDS = 2


@pytest.mark.req("T29")
def test_two_processes_complete_each_key_once_per_enqueue(tmp_path: Path) -> None:
    logs = [tmp_path / "first.log", tmp_path / "second.log"]
    for _ in range(ROUNDS):
        _enqueue_all(tmp_path / "data")
        _run_workers(tmp_path / "data" / "state.db", logs)
    done = Counter(name for log in logs for name in log.read_text().split())
    assert done == {f"k-{number}": ROUNDS for number in range(KEYS)}


def test_the_sqlite_version_includes_the_race_fix() -> None:
    assert driver().sqlite_version_info >= (3, 44, 6)


def _enqueue_all(data: Path) -> None:
    store = Store.open(data, Threads(), WATCHES, synchronous="OFF")
    store.write_all([partial(queue.enqueue, ref=Ref("pool", f"k-{number}")) for number in range(KEYS)])
    store.close()


def _run_workers(database: Path, logs: list[Path]) -> None:
    """Runs both workers, releasing them only once both are ready."""
    workers = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.support.two_writers", str(database), str(log)],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for log in logs
    ]
    for worker in workers:
        assert worker.stdout is not None
        assert worker.stdout.readline() == "ready\n"
    for worker in workers:
        assert worker.stdin is not None
        worker.stdin.write("go\n")
        worker.stdin.flush()
    assert sum(int(worker.communicate()[0]) for worker in workers) == KEYS
