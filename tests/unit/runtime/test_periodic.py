"""Periodic tasks, on the simulation's virtual clock."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest

from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.store.errors import Full
from tests.simulation.model.environment import Simulated
from tests.simulation.model.scheduler import Scheduler

Step = Callable[[PeriodicTask], float | None]


def call_times(steps: Sequence[Step] = (), *, immediately: bool = False) -> list[float]:
    """Returns the call times of a task with a 10 s interval that stops at 35 s. Its first calls run `steps`."""
    scheduler = Scheduler(1, drift=0.0)
    environment, remaining, times = Simulated(scheduler, "server"), list(steps), []

    def work() -> float | None:
        times.append(scheduler.monotonic)
        return remaining.pop(0)(task) if remaining else None

    def scenario() -> None:
        task.start(immediately=immediately)
        scheduler.sleep(35)
        task.stop()
        scheduler.sleep(100)

    task = PeriodicTask(environment, "task", work, 10)
    driver = environment.spawn("scenario", scenario)
    try:
        scheduler.run(driver.done.is_set, limit=1000)
    finally:
        scheduler.close()
    return times


def failing(error: Exception) -> Step:
    def step(_task: PeriodicTask) -> None:
        raise error

    return step


def test_work_repeats_until_the_task_is_stopped() -> None:
    assert call_times() == [10, 20, 30]
    assert call_times(immediately=True) == [0, 10, 20, 30]


def test_work_may_choose_the_next_delay() -> None:
    assert call_times([lambda _task: 3]) == [10, 13, 23, 33]


def test_a_trigger_during_a_call_is_not_lost() -> None:
    assert call_times([PeriodicTask.trigger]) == [10, 10, 20, 30]


def test_a_failed_write_is_retried_after_the_interval() -> None:
    assert call_times([failing(Full())]) == [10, 20, 30]


def test_an_unexpected_exception_propagates_to_the_environment() -> None:
    with pytest.raises(ZeroDivisionError):
        call_times([failing(ZeroDivisionError())])
