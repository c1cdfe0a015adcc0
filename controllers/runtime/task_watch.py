"""Owns a server's background coroutines, and reports every background task that keeps failing."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import structlog

from rmctl.controllers.runtime.environment import RESTART_DELAY_SECONDS, Threads
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.controllers.runtime.task_failures import TaskFailures
from rmctl.store import server_problems
from rmctl.store.errors import Failed
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.task")
CHECK_SECONDS = 5.0


def keep_running(failures: TaskFailures, name: str, work: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
    """Start a task that calls `work` again whenever it returns or raises, until the task is cancelled."""

    async def repeat() -> None:
        while True:
            try:
                await work()
            except Failed as error:  # expected during an outage, so it needs no traceback
                log.warning("task cannot use the database; retrying", task=name, error=str(error))
            except Exception as error:
                log.exception("task failed", task=name)
                failures.add(name, error)
            else:
                failures.clear(name)
                continue
            await asyncio.sleep(RESTART_DELAY_SECONDS)

    return asyncio.create_task(repeat(), name=name)


class TaskWatch:
    """Stores this server's failing tasks, so that alerts and the other servers see them."""

    def __init__(self, store: Store, environment: Threads, server_name: str) -> None:
        self._store = store
        self._failures = environment.failures
        self._server_name = server_name
        self._stored: dict[str, str] | None = None
        self._task = PeriodicTask(environment, "task-watch", self.check, CHECK_SECONDS)

    def start(self) -> None:
        self._task.start(immediately=True)

    def stop(self) -> None:
        self._task.stop()

    def check(self) -> None:
        errors = self._failures.list_lasting()
        if errors != self._stored:
            self._store.write(partial(server_problems.set_failing_tasks, server_name=self._server_name, errors=errors))
            self._stored = errors
