"""A server task is restarted after any exception."""

from __future__ import annotations

import threading

import pytest

from rmctl.controllers.runtime import environment
from rmctl.controllers.runtime.environment import Threads


@pytest.mark.parametrize("failure", [RuntimeError("x"), SystemExit(3), KeyboardInterrupt(), GeneratorExit()])
def test_a_failed_task_is_restarted(failure: BaseException, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(environment, "RESTART_DELAY_SECONDS", 0.0)
    attempts, succeeded = [], threading.Event()

    def task() -> None:
        attempts.append(1)
        if len(attempts) == 1:
            raise failure
        succeeded.set()

    Threads().spawn("task", task).join()
    assert (succeeded.is_set(), len(attempts)) == (True, 2)
