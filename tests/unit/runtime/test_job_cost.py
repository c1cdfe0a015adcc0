"""The cost of a job from bundle creation to a running process, under a fixed interleaving.

The counts are machine-independent, so any increase is a real per-job regression.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from sqlalchemy import event

from benchmarks.floor import measure_floor, recorded
from benchmarks.one_thread import SingleThreadedServer
from rmctl.api.agents.messages import Hello, JobDirectory
from rmctl.controllers.providers.instance_reports import START_RESULT_WAIT_SECONDS
from rmctl.controllers.runtime.reconcile_loop import GATHER_SECONDS
from rmctl.resources.kinds.pool import Disconnect
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import LogTail
from rmctl.store import changes, nodes, queue, resources
from tests.support.fake_agents import credential_of

pytestmark = pytest.mark.slow

JOBS = 20


@pytest.fixture
def server(tmp_path: Path) -> Iterator[SingleThreadedServer]:
    with closing(SingleThreadedServer(tmp_path, nodes=1)) as server:
        server.run(JOBS)
        yield server


def test_a_job_costs_four_reconciles_and_few_statements(server: SingleThreadedServer) -> None:
    """The bundle and the job are each reconciled twice. Seven of the revisions are events."""
    statements: list[str] = []
    with server.store.read() as tx:
        revisions = changes.head(tx)
    reconciles, commits = server.passes.reconcile_count, server.store.writer.commits
    server.store.writer._connection.driver.set_trace_callback(statements.append)
    server.run(JOBS)
    server.store.writer._connection.driver.set_trace_callback(None)
    with server.store.read() as tx:
        revisions = changes.head(tx) - revisions
    assert server.phases() == {"running": 2 * JOBS}
    assert (
        server.store.writer.commits - commits,
        (server.passes.reconcile_count - reconciles) / JOBS,
        revisions / JOBS,
    ) == (
        3,
        4,
        13,
    )
    assert len(statements) / JOBS < 26
    assert not any(statement.startswith("SAVEPOINT") for statement in statements)


def test_a_deletion_costs_four_reconciles_and_few_statements(server: SingleThreadedServer) -> None:
    """The bundle and the job are each reconciled twice, and the last status of the bundle is part of its removal."""
    server.wait(1.0)
    with server.store.read() as tx:
        head = changes.head(tx)
    reconciles, commits = server.passes.reconcile_count, server.store.writer.commits
    with recorded(server.store) as statements:
        server.delete()
    with server.store.read() as tx:
        revisions = Counter((change.ref.kind, change.type) for change in changes.since(tx, head, limit=1000))
    assert (server.phases(), server.store.writer.commits - commits) == ({}, 3)
    assert server.passes.reconcile_count - reconciles == 4 * JOBS + 1, "the node is reconciled once"
    assert {key: count / JOBS for key, count in revisions.items() if key[0] in ("bundle", "job")} == {
        ("bundle", "MODIFIED"): 2,
        ("bundle", "DELETED"): 1,
        ("job", "MODIFIED"): 3,
        ("job", "DELETED"): 1,
    }
    assert len(statements) / JOBS < 32
    assert not any(sql.startswith("SAVEPOINT") for sql, _ in statements)


def test_a_bundle_that_is_being_deleted_still_reports_what_blocks_its_job(server: SingleThreadedServer) -> None:
    bundle = Ref("bundle", "b0", "default")
    server.wait(1.0)
    server.store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, bundle)))
    server.wait(1.0)
    server.clock.time += Disconnect().silent_seconds
    server.facts.disconnected("node-0")
    with server.store.read() as tx:
        (ready,) = resources.get(tx, bundle).status.conditions
    assert "1 job left to stop; b0/primary/j stopping on node-0, which is not responding" in ready.message


def test_hot_paths_use_only_prepared_statements(server: SingleThreadedServer) -> None:
    """Building a statement on the fly is 50 times slower than running a prepared statement."""
    built: list[str] = []
    event.listen(server.store.engine, "before_cursor_execute", lambda _c, _cursor, sql, *_: built.append(sql))
    server.run(1)
    server.wait(1.0)
    server.facts.heartbeats(["node-0"])
    with server.store.read() as tx:
        assert changes.since(tx, 0, kind="job", project="default")
        instance = nodes.list_instances(tx)[0]
    server.facts.log_tail("node-0", LogTail(instance.uid, instance.id, 1, b"output", False, server.clock.time))
    assert built == []


@pytest.mark.parametrize(("keys", "reconciles"), [(10, 10), (11, 12)])
def test_the_reconcile_loop_waits_for_a_batch_only_when_the_queue_is_empty(
    tmp_path: Path, keys: int, reconciles: int
) -> None:
    with closing(SingleThreadedServer(tmp_path, nodes=0, max_reconciles_per_tx=10)) as server:
        server.clock.time += 1
        before = server.passes.reconcile_count
        server.store.write(lambda tx: [queue.enqueue(tx, Ref("pool", f"p{number}")) for number in range(keys)])
        server.clock.time += GATHER_SECONDS / 2
        server.store.write(lambda tx: queue.enqueue(tx, Ref("pool", "late")))
        assert server.passes.reconcile_count - before == reconciles


def test_the_benchmark_baseline_runs_every_per_job_statement() -> None:
    assert 16 < measure_floor(batches=1).statements < 19


@pytest.mark.parametrize("answered", [True, False])
def test_a_report_waits_briefly_for_the_start_response(server: SingleThreadedServer, answered: bool) -> None:
    server.create(1)
    server.clock.time += GATHER_SECONDS
    reconciles = server.passes.reconcile_count
    server.report()
    assert server.passes.reconcile_count == reconciles
    if answered:
        server.store_responses()
    else:
        server.wait(START_RESULT_WAIT_SECONDS)
    assert server.phases() == {"running": JOBS + 1}


def test_a_reconnecting_node_costs_no_per_job_statements(server: SingleThreadedServer) -> None:
    server.wait(1.0)
    server.clock.time += 1
    with server.store.read() as tx:
        inventory, instances = nodes.facts(tx, "node-0").inventory, nodes.list_instances(tx)
    retained = tuple(JobDirectory("default", instance.job, instance.uid) for instance in instances)
    hello = Hello(
        "node-0", "boot", inventory, instances=instances, directories=retained, credential=credential_of("node-0")
    )
    reconciles = server.passes.reconcile_count
    with recorded(server.store) as statements:
        welcome = server.facts.hello(hello)
    assert (welcome.superseded, len(welcome.existing_jobs), server.passes.reconcile_count) == ((), JOBS, reconciles)
    assert len(statements) <= 10


def test_changing_a_pool_enqueues_its_nodes(server: SingleThreadedServer) -> None:
    def change(tx) -> None:
        pool = resources.get(tx, Ref("pool", "default"))
        resources.replace(tx, pool, document={**pool.document, "disconnect": {"lostSeconds": 90}})

    server.wait(1.0)
    server.store.write(change)
    server.wait(1.0)
    with server.store.read() as tx:
        assert [row.last_run_at for row in queue.list_all(tx) if row.kind == "node"] == [server.clock.time]


def test_timers_share_a_transaction_but_do_not_delay_a_new_key(tmp_path: Path) -> None:
    with closing(SingleThreadedServer(tmp_path, nodes=0)) as server:
        server.passes._timer_slack_seconds = 10.0

        def enqueue(name: str, seconds: float) -> None:
            server.store.write(lambda tx: queue.enqueue(tx, Ref("pool", name), tx.now + seconds))

        for number in (1, 2, 3):
            enqueue(f"timer-{number}", number)
        before = server.passes.reconcile_count
        server.wait(1.5)
        server.wait(2)
        assert server.passes.reconcile_count - before == 1
        enqueue("new", 0)
        assert server.passes.reconcile_count - before == 4
