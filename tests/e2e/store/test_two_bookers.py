"""Two processes book devices in one store concurrently, and no device is ever double-booked."""

from __future__ import annotations

import os
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest

from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.store.capacity import capacity_audit, ledger
from rmctl.store.store import Store
from tests.architecture.tree import ROOT
from tests.support.forks import start_python
from tests.support.overbooking import overbooked
from tests.support.two_bookers import prepare

WORKER = "import sys, pathlib, tests.support.two_bookers as w; print(*w.main(pathlib.Path(sys.argv[1]), *sys.argv[2:]))"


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
    reader, writer = os.pipe()
    with ExitStack() as stack:
        stdin, gate = stack.enter_context(os.fdopen(reader)), stack.enter_context(os.fdopen(writer, "w"))
        workers = [
            start_python(WORKER, database, placer, name, cwd=ROOT, stdin=stdin, stderr=sys.stderr)
            for placer, name in zip(placers, ("first", "second"), strict=True)
        ]
        for worker in workers:
            assert stack.enter_context(worker.stdout).readline() == "ready\n"
        gate.close()
        outputs = [worker.stdout.read().split() for worker in workers]
        assert [worker.wait() for worker in workers] == [0, 0]
    return [(int(placed), int(lost)) for placed, lost in outputs]
