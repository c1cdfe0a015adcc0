"""Losing the PostgreSQL connection during a reconcile is never reported as a controller failure."""

from __future__ import annotations

import itertools
import os
import socket
from contextlib import closing
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.runtime.reconcile_loop import ReconcileLoop
from rmctl.resources.conditions import condition
from rmctl.resources.kinds.pool import PoolStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect
from rmctl.store import effects, events, resources
from rmctl.store.cluster.postgres.driver import Driver
from tests.support import postgres
from tests.support.builders import a_pool
from tests.support.fake_environment import FakeClock


class Controller:
    kind = "pool"

    def observe(self, resource, reader) -> None:
        reader.effects(resource.uid)

    def decide(self, resource, view, facts) -> Decision:
        start = Effect("StartJob", "start/1/1", "agents", {}, target="n")
        return Decision(PoolStatus(conditions=(condition("Ready", True, "HasCapacity"),)), effects=(start,))


def terminate_backend(url: str, driver: Driver) -> None:
    postgres.query(url, f"SELECT pg_terminate_backend({driver.info.backend_pid}, 10000)")


def cut_socket(_url: str, driver: Driver) -> None:
    with socket.socket(fileno=os.dup(driver.fileno())) as duplicate:
        duplicate.shutdown(socket.SHUT_RDWR)


@pytest.mark.needs("postgres")
@pytest.mark.slow
@pytest.mark.parametrize("deferring", [True, False], ids=["deferred rows", "savepoints"])
@pytest.mark.parametrize("lose", [terminate_backend, cut_socket])
def test_losing_the_connection_at_any_call_logs_no_error_and_repeats_nothing(tmp_path: Path, lose, deferring) -> None:
    clock = FakeClock()
    with closing(postgres.open_store(postgres.emptied(), tmp_path, clock)) as store, store.publishing:
        fleet = Fleet(store)
        fleet.hydrate()
        loop = ReconcileLoop(store, FleetDomain(fleet, clock), clock, {"pool": Controller()}, started_at=clock.now())

        def reconcile(tx) -> None:
            tx.buffer.deferring &= deferring
            loop.run(tx)

        for fatal_call in itertools.count():
            pool = store.write(lambda tx, name=f"p{fatal_call}": resources.create(tx, Ref("pool", name), a_pool()))
            driver, calls = store.writer._connection.driver, itertools.count()

            def wait(*args, driver=driver, calls=calls, fatal_call=fatal_call, **options):
                if next(calls) == fatal_call:
                    lose(store.url, driver)
                return Driver.wait(driver, *args, **options)

            driver.wait = wait
            with capture_logs() as logged:
                store.write_all([reconcile])
            del driver.wait
            store.write(reconcile)
            with store.read() as tx:
                blamed = [event for event in events.list_for(tx) if event.type == "ReconcileFailed"]
                outcome = (len(effects.list_of(tx, pool.uid)), blamed)
            assert (outcome, [line for line in logged if line["log_level"] == "error"]) == ((1, []), []), fatal_call
            if not driver.closed:
                break
    assert fatal_call > (4 if deferring else 10)
