"""A background task that fails is retried, and is a problem of the server while it keeps failing."""

from __future__ import annotations

import asyncio
import errno
import threading

import pytest

from rmctl.controllers.runtime import environment, task_watch
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.controllers.runtime.task_failures import FORGET_SECONDS, TaskFailures
from rmctl.controllers.runtime.task_watch import TaskWatch, keep_running
from rmctl.store import server_problems
from rmctl.store.errors import Failed
from tests.fixtures.stores import store_on_each_database  # noqa: F401

FULL = OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture(autouse=True)
def no_restart_delay(monkeypatch):
    monkeypatch.setattr(environment, "RESTART_DELAY_SECONDS", 0)
    monkeypatch.setattr(task_watch, "RESTART_DELAY_SECONDS", 0)


class FailsThreeTimes:
    """`reported` has the lasting failures at the start of each of the first five rounds."""

    def __init__(self, failures, error):
        self._failures = failures
        self._error = error
        self.reported = []
        self.done = threading.Event()

    def run(self):
        if len(self.reported) == 5:
            self.done.set()
            return
        self.reported.append(self._failures.list_lasting())
        if len(self.reported) <= 3:
            raise self._error

    async def run_async(self):
        self.run()
        if self.done.is_set():
            raise asyncio.CancelledError


def problems(store):
    with store.read() as tx:
        return [(problem.reason, problem.message) for problem in server_problems.list_stored(tx)]


def test_a_periodic_task_is_reported_from_its_third_failure_until_it_succeeds(clock):
    work = FailsThreeTimes(clock.failures, FULL)
    task = PeriodicTask(clock, "renewal", work.run, 0.001)
    task.start()
    assert work.done.wait(60)
    task.stop()
    assert work.reported == [{}, {}, {}, {"renewal": str(FULL)}, {}]


@pytest.mark.parametrize(
    ("error", "reported"),
    [(FULL, {"peers": str(FULL)}), (KeyError("a secret"), {"peers": "KeyError"}), (Failed("no database"), {})],
)
def test_a_coroutine_is_retried_and_reported_likewise(clock, error, reported):
    work = FailsThreeTimes(clock.failures, error)

    async def run():
        await asyncio.wait([keep_running(clock.failures, "peers", work.run_async)])

    asyncio.run(run())
    assert work.reported == [{}, {}, {}, reported, {}]


def test_rare_failures_of_an_endless_loop_do_not_add_up(clock):
    failures = TaskFailures(clock.now)
    for _ in range(3):
        failures.add("writer", FULL)
    clock.time += FORGET_SECONDS
    assert failures.list_lasting() == {}
    failures.add("writer", FULL)
    assert failures.list_lasting() == {}


@pytest.mark.parametrize("restarts", [False, True])
def test_a_lasting_failure_is_a_problem_until_the_task_succeeds_or_the_server_restarts(store, clock, restarts):
    watch = TaskWatch(store, clock, "head")
    for _ in range(3):
        clock.failures.add("renewal", FULL)
    watch.check()
    message = f'task "renewal" keeps failing on head: {FULL}; it is being retried, and the server\'s log has details'
    assert problems(store) == [("TaskFailing", message)]
    if restarts:
        watch = TaskWatch(store, environment.Threads(), "head")
    else:
        clock.record_success("renewal")
    watch.check()
    assert problems(store) == []


def test_a_database_outage_is_no_failure_of_any_task(clock):
    for _ in range(3):
        clock.failures.add("follower", Failed("no database"))
    assert clock.failures.list_lasting() == {}
