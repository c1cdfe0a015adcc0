"""What the whole way of a job costs, from its bundle to a running process, at one fixed interleaving.

Counts do not depend on the machine. If one of them rises, each job costs more.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from benchmarks.one_thread import OneThread
from rmctl.store import changes

JOBS = 20


@pytest.fixture
def way(tmp_path: Path) -> Iterator[OneThread]:
    with closing(OneThread(tmp_path, nodes=1)) as made:
        made.run(JOBS)
        yield made


def test_a_job_costs_four_passes_and_few_statements(way: OneThread) -> None:
    """Two passes of the bundle and two of the job. Seven of the revisions are events."""
    statements: list[str] = []
    with way.store.read() as tx:
        revisions = changes.head(tx)
    passes, commits = way.passes.ran, way.store.writer.commits
    way.store.writer._connection.driver.set_trace_callback(statements.append)
    way.run(JOBS)
    way.store.writer._connection.driver.set_trace_callback(None)
    with way.store.read() as tx:
        revisions = changes.head(tx) - revisions
    assert way.phases() == {"running": 2 * JOBS}
    assert (way.store.writer.commits - commits, (way.passes.ran - passes) / JOBS, revisions / JOBS) == (3, 4, 13)
    assert len(statements) / JOBS < 63
