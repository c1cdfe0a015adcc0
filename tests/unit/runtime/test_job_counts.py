"""What the whole way of a job costs, from its bundle to a running process, at one fixed interleaving.

Counts do not depend on the machine. If one of them rises, each job costs more.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import event

from benchmarks.floor import measure_floor, recorded
from benchmarks.one_thread import OneThread
from rmctl.api.agents.instances import ANSWER_SECONDS
from rmctl.api.agents.messages import Hello, JobFolder
from rmctl.controllers.runtime.passes import GATHER_SECONDS
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import LogTail
from rmctl.store import changes, nodes, queue, resources
from tests.support.fake_agents import credential_of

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
    assert len(statements) / JOBS < 26
    assert not any(one.startswith("SAVEPOINT") for one in statements)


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
    assert 16 < measure_floor(batches=1).statements < 19


@pytest.mark.parametrize("answered", [True, False])
def test_a_report_waits_for_the_answer_to_its_start_but_not_for_long(way: OneThread, answered: bool) -> None:
    way.create(1)
    way.clock.time += GATHER_SECONDS
    passes = way.passes.ran
    way.report()
    assert way.passes.ran == passes
    if answered:
        way.store_answers()
    else:
        way.wait(ANSWER_SECONDS)
    assert way.phases() == {"running": JOBS + 1}


def test_the_hello_of_a_node_that_is_back_costs_no_statement_for_each_job(way: OneThread) -> None:
    way.wait(1.0)
    way.clock.time += 1
    with way.store.read() as tx:
        inventory, instances = nodes.facts(tx, "node-0").inventory, nodes.list_instances(tx)
    kept = tuple(JobFolder("default", one.job, one.uid) for one in instances)
    hello = Hello("node-0", "boot", inventory, instances=instances, kept=kept, credential=credential_of("node-0"))
    passes = way.passes.ran
    with recorded(way.store) as statements:
        welcome = way.facts.hello(hello)
    assert (welcome.superseded, len(welcome.kept_jobs), way.passes.ran) == ((), JOBS, passes)
    assert len(statements) <= 10


def test_a_changed_pool_wakes_its_nodes(way: OneThread) -> None:
    def change(tx) -> None:
        pool = resources.get(tx, Ref("pool", "default"))
        resources.replace(tx, pool, document={**pool.document, "disconnect": {"lostSeconds": 90}})

    way.wait(1.0)
    way.store.write(change)
    way.wait(1.0)
    with way.store.read() as tx:
        assert [row.last_run_at for row in queue.list_all(tx) if row.kind == "node"] == [way.clock.time]
