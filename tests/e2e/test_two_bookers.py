"""Two processes book devices in one store concurrently, and no device is ever double-booked."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.store.capacity import capacity_audit, ledger
from rmctl.store.store import Store
from tests.architecture.tree import ROOT
from tests.property.test_ledger_laws import overbooked
from tests.support.two_bookers import prepare


@pytest.mark.req("P13", "P2", "P17")
@pytest.mark.parametrize("placers", [("inline", "inline"), ("inline", "pool-lease")])
def test_concurrent_requests_never_double_book_a_device(tmp_path: Path, placers: tuple[str, str]) -> None:
    data = tmp_path / "data"
    prepare(data)
    counts = _run_workers(data / "state.db", placers)
    store = Store.open(data, Threads(), WATCHES, synchronous="OFF")
    with store.read() as tx:
        allocations = ledger.list_allocations(tx)
        ledger_errors = [finding for finding in capacity_audit.audit(tx) if finding.kind == "ledger"]
    store.close()
    assert len(allocations) == sum(placed for placed, _ in counts)
    assert min(Counter(allocation.uid.partition("-")[0] for allocation in allocations).values()) > 0
    assert sum(lost for _, lost in counts) > 0, "the workers never conflicted"
    assert (overbooked(allocations), ledger_errors) == ([], [])


def _run_workers(database: Path, placers: tuple[str, str]) -> list[tuple[int, int]]:
    """Runs both workers, releasing them only once both are ready."""
    workers = [
        subprocess.Popen(
            [sys.executable, "-m", "tests.support.two_bookers", str(database), placer, name],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        for placer, name in zip(placers, ("first", "second"), strict=True)
    ]
    for worker in workers:
        assert worker.stdout is not None
        assert worker.stdout.readline() == "ready\n"
    for worker in workers:
        assert worker.stdin is not None
        worker.stdin.write("go\n")
        worker.stdin.flush()
    outputs = [worker.communicate()[0].split() for worker in workers]
    return [(int(placed), int(lost)) for placed, lost in outputs]
