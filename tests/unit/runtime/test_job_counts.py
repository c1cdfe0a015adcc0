"""What the whole way of a job costs, from its bundle to a running process, at one fixed interleaving.

Counts do not depend on the machine. If one of them rises, each job costs more.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import event

from benchmarks.floor import measure_floor
from benchmarks.one_thread import OneThread
from rmctl.controllers.runtime.passes import GATHER_SECONDS
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import LogTail
from rmctl.store import changes, nodes, queue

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
    assert len(statements) / JOBS < 62


def test_no_statement_of_frequent_work_is_built_on_the_spot(way: OneThread) -> None:
    """Such a statement takes fifty times as long as a prepared one."""
    built: list[str] = []
    event.listen(way.store.engine, "before_cursor_execute", lambda _c, _cursor, sql, *_: built.append(sql))
    way.run(1)
    way.wait(1.0)
    way.facts.heartbeats(["node-0"])
    with way.store.read() as tx:
        assert changes.since(tx, 0, kind="job", project="default")
        instance = nodes.list_instances(tx)[0]
    way.facts.log_tail("node-0", LogTail(instance.uid, instance.id, 1, b"output", False, way.clock.time))
    assert built == []


@pytest.mark.parametrize(("keys", "passes"), [(10, 10), (11, 12)])
def test_passes_gather_work_only_if_none_is_left(tmp_path: Path, keys: int, passes: int) -> None:
    with closing(OneThread(tmp_path, nodes=0, together=10)) as server:
        server.clock.time += 1
        before = server.passes.ran
        server.store.write(lambda tx: [queue.enqueue(tx, Ref("pool", f"p{number}")) for number in range(keys)])
        server.clock.time += GATHER_SECONDS / 2
        server.store.write(lambda tx: queue.enqueue(tx, Ref("pool", "late")))
        assert server.passes.ran - before == passes


def test_the_floor_of_the_benchmark_runs_all_statements_of_a_job() -> None:
    assert 55 < measure_floor(batches=1).statements < 62
