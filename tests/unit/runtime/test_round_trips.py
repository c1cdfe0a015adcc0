"""The PostgreSQL round trips of a burst of jobs, counted on the wire across all connections.

The interleaving is fixed, so the counts are machine-independent.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from benchmarks.one_thread import SingleThreadedServer
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.maintenance import memory_audit
from tests.fixtures.postgres_relay import postgres_relay  # noqa: F401
from tests.support import postgres
from tests.support.proxies import Relay

pytestmark = pytest.mark.needs("postgres")
JOBS = 40


@pytest.fixture
def server(relay: Relay, tmp_path: Path) -> Iterator[SingleThreadedServer]:
    with closing(SingleThreadedServer(tmp_path, nodes=4, open_store=partial(postgres.open_store, relay.url))) as server:
        yield server


def per_job(relay: Relay, burst: Callable[[], None]) -> float:
    before = relay.round_trips
    burst()
    return (relay.round_trips - before) / JOBS


def test_a_job_takes_few_round_trips_to_start_and_to_delete(server: SingleThreadedServer, relay: Relay) -> None:
    started = per_job(relay, partial(server.run, JOBS))
    assert server.phases() == {"running": JOBS}
    deleted = per_job(relay, server.delete)
    assert server.phases() == {}
    assert (0 < started <= 2.5, 0 < deleted <= 3) == (True, True), (started, deleted)


def test_jobs_that_are_not_cached_are_loaded_in_batches(server: SingleThreadedServer, relay: Relay) -> None:
    """Another server's commit drops the cache in the same way."""

    def start() -> None:
        for step in (partial(server.create, JOBS), server.report, server.store_responses):
            step()
            server.store.write(lambda tx: tx.cache.clear())

    started = per_job(relay, start)
    assert server.phases() == {"running": JOBS}
    deleted = per_job(relay, server.delete)
    assert (server.phases(), started <= 8, deleted <= 8) == ({}, True, True), (started, deleted)
    assert memory_audit.verify(server.store.writer) == ()


def test_a_new_bundle_does_not_take_over_an_existing_job(server: SingleThreadedServer) -> None:
    """The bundle's first reconcile assumes that the job's name is free."""
    server.run(1)
    with server.store.read() as tx:
        (first,) = resources.list_all(tx, "job")
    ref = Ref("job", first.name.replace("b0", "b1"), first.project)
    existing = server.store.write(lambda tx: resources.create(tx, ref, first.document))
    server.store.write(lambda tx: tx.cache.clear())
    server.create(1)
    with server.store.read() as tx:
        job, bundle = resources.get(tx, ref), resources.get(tx, Ref("bundle", "b1", first.project))
    assert (job.uid, job.owner, bundle.status.observed_generation) == (existing.uid, None, 1)
    assert "ReconcileFailed" not in [condition.reason for condition in bundle.status.conditions]
