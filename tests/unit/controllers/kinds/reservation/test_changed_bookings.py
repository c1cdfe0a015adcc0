"""A booking that moves, closes or changes takes nothing away from a running job, and says what is in the way."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.fleet import drains
from rmctl.resources.instants import rfc3339
from tests.support.array_fleet import array_fleet
from tests.support.cloud_stage import Clouds
from tests.support.member_bookings import BATCH, BEN, HOUR, LONG, QUEUE, R, book, later
from tests.support.queue_stage import QueueStage, ready

JOB = "user--ana/a"
NEXT = "user--ana/next"


@pytest.fixture
def stage(tmp_path: Path, clouds: Clouds) -> Iterator[QueueStage]:
    """Two nodes with two GPUs each, of which n2 is busy."""
    with array_fleet(tmp_path, clouds) as fleet:
        stage = QueueStage(fleet, QUEUE, nodes=0)
        for name in ("n1", "n2"):
            stage.join(name, 2, runs_owners=True)
        stage.submit("user--eve/e", 2, node="n2", **LONG)
        yield stage


def booked(stage: QueueStage, name: str = R) -> list[str]:
    return [held.node for held in stage.get("reservation", name).status.allocations]


def status(stage: QueueStage, name: str = R) -> Any:
    return stage.get("reservation", name).status


def fail_second_gpu(stage: QueueStage) -> None:
    agent = stage.fleet.agents["n1"]
    first, second = agent.inventory.devices
    agent.inventory = replace(agent.inventory, devices=(first, replace(second, healthy=False)))
    stage.fleet._connect(agent)
    stage.fleet.advance(1)


def leave_a_job_behind(stage: QueueStage) -> float:
    """Return the booking's end, from which ben has booked the job's GPU."""
    start, end = later(stage, 0), later(stage, 60)
    book(stage, 2, start=start, end=end, durationSeconds=None)
    book(stage, 1, "user--ben/h", BEN, start=end)
    stage.submit("user--ben/b", 1, reservation="h", seconds=600, **BATCH)
    stage.submit(JOB, 1, seconds=1800, **BATCH)
    fail_second_gpu(stage)
    stage.delete("user--eve/e")
    stage.fleet.advance(2)
    assert (booked(stage), stage.states(JOB), stage.job(JOB).cut_short_at) == (["n2"], ["n1"], status(stage).end)
    return status(stage).end


def extend(stage: QueueStage, seconds: int) -> None:
    start, end = status(stage).start, status(stage).end
    book(stage, 2, start=rfc3339(start), end=rfc3339(end + seconds), durationSeconds=None)


def test_an_extension_covers_a_job_that_the_booking_left_behind(stage: QueueStage) -> None:
    leave_a_job_behind(stage)
    assert "outside" not in ready(stage.get("reservation", R))[1]
    stage.join("n3", 1, runs_owners=True)
    extend(stage, HOUR)
    assert (booked(stage, "user--ben/h"), status(stage).warnings) == (["n3"], None)
    stage.fleet.advance(70, step=10)
    assert stage.states(JOB, "user--ben/b") == ["n1", "n3"]


def test_an_extension_names_the_job_that_it_cannot_cover_until_it_can(stage: QueueStage) -> None:
    end = leave_a_job_behind(stage)
    extend(stage, HOUR)
    obstacle = f"a reservation in another project is booked on n1 from {rfc3339(end)}, and cannot be moved"
    assert status(stage).warnings == (f"a/primary/j on n1 keeps its old end, {rfc3339(end)}: {obstacle}",)
    stage.join("n3", 1, runs_owners=True)
    stage.fleet.advance(70, step=10)
    assert (stage.states(JOB), status(stage).warnings) == (["n1"], None)


def test_shrinking_a_gang_does_not_extend_its_jobs_for_free(stage: QueueStage) -> None:
    stage.delete("user--eve/e")
    book(stage, 2, gang={"size": 2})
    stage.submit("user--cy/rival", 2, **LONG)
    stage.submit(JOB, 2, count=2, **LONG)
    end = status(stage).end
    book(stage, 2, durationSeconds=2 * HOUR)
    assert sorted(job.cut_short_at for job in stage.jobs(JOB)) == [end, end + HOUR]


def book_twice(stage: QueueStage, **spec: Any) -> float:
    """Return the end of the second booking, which abuts the first. A rival is waiting for the node."""
    start, end = later(stage, 0), later(stage, 60)
    book(stage, 2, start=start, end=end, durationSeconds=None, **spec)
    book(stage, 2, NEXT, start=end, **spec)
    stage.submit("user--cy/rival", 1, node="n1", **LONG)
    return status(stage, NEXT).end


def test_a_job_keeps_its_deadline_when_the_abutting_booking_moves(stage: QueueStage) -> None:
    end = book_twice(stage)
    stage.submit(JOB, 1, **LONG)
    fail_second_gpu(stage)
    stage.delete("user--eve/e")
    stage.fleet.advance(70, step=10)
    assert (booked(stage, NEXT), stage.states(JOB), stage.job(JOB).cut_short_at) == (["n2"], ["n1"], end)


def test_an_extension_does_not_move_the_booking_in_which_its_job_continues(stage: QueueStage) -> None:
    end = book_twice(stage)
    stage.submit(JOB, 1, **LONG)
    stage.delete("user--eve/e")
    extend(stage, 600)
    assert (booked(stage, NEXT), stage.job(JOB).cut_short_at) == (["n1"], end)
    assert "a/primary/j continues in it" in ready(stage.get("reservation", R))[1]


@pytest.mark.parametrize("change", ["shorten", "delete next"])
def test_a_colleagues_job_keeps_the_end_that_it_was_admitted_with(stage: QueueStage, change: str) -> None:
    shared = {"sharedWith": ["user--ben"]}
    if change == "shorten":
        book(stage, 2, **shared)
        stage.submit("user--cy/rival", 1, node="n1", **LONG)
    else:
        book_twice(stage, **shared)
    stage.submit("user--ben/b", 2, seconds=600, **BATCH)
    if change == "shorten":
        book(stage, 2, durationSeconds=30, **shared)
    else:
        stage.delete(NEXT, "reservation")
    stage.fleet.advance(90, step=15)
    assert (stage.states("user--ben/b"), stage.job("user--ben/b").cut_short_at) == (["n1"], None)


def test_an_active_booking_is_degraded_before_during_and_after_maintenance(stage: QueueStage) -> None:
    book(stage, 2)
    stage.submit(JOB, 1, seconds=600, **BATCH)
    spec = {"whenEmpty": "keep", "startAt": later(stage, 20), "endAt": later(stage, 50)}
    stage.fleet.write(lambda tx: drains.request(tx, "n1", spec))
    for closure, usable in (("scheduled", 2), ("closed", 0), ("closed", 0)):
        reason, message = ready(stage.get("reservation", R))
        assert reason == "Degraded"
        assert f"n1 is {closure} for maintenance" in message
        assert [(fault.node, fault.usable_gpus) for fault in status(stage).faults] == [("n1", usable)]
        assert status(stage).queue is None
        stage.fleet.advance(30, step=10)
    assert stage.states(JOB) == ["n1"]


@pytest.mark.parametrize("delay", [0, 60])
def test_a_booking_says_that_the_holders_earlier_job_occupies_it(stage: QueueStage, delay: int) -> None:
    stage.reserve("user--eve/r", 2, forProject=True, start=later(stage, delay), durationSeconds=600)
    (warning,) = status(stage, "user--eve/r").warnings
    assert warning.startswith("e/primary/j was already running, and occupies 2 of its 2 GPUs until ")
    assert warning in ready(stage.get("reservation", "user--eve/r"))[1]


def test_a_booking_names_the_colleagues_job_that_fills_it(stage: QueueStage) -> None:
    book(stage, 2, sharedWith=["user--ben"])
    stage.submit("user--ben/b", 2, seconds=600, **BATCH)
    stage.submit(JOB, 1, seconds=600, **BATCH)
    assert ready(stage.get("reservation", R))[1].endswith("; it is in use by b/primary/j of ben")


def test_a_job_keeps_its_deadline_when_its_booking_returns_to_a_repaired_gpu(stage: QueueStage) -> None:
    middle, end = later(stage, 1200), later(stage, 2400)
    book(stage, 2, start=later(stage, 0), end=middle, durationSeconds=None)
    book(stage, 2, NEXT, start=middle, end=end, durationSeconds=None)
    book(stage, 1, "user--ben/h", BEN, start=end)
    stage.submit(JOB, 1, **LONG)
    agent = stage.fleet.agents["n1"]
    healthy = agent.inventory
    fail_second_gpu(stage)
    stage.delete("user--eve/e")
    stage.fleet.advance(2)
    deadline = status(stage, NEXT).end
    assert (booked(stage), booked(stage, NEXT), stage.job(JOB).cut_short_at) == (["n2"], ["n2"], deadline)
    agent.inventory = healthy
    stage.fleet._connect(agent)
    stage.fleet.wait(lambda: booked(stage) == ["n1"], 900)
    assert stage.job(JOB).cut_short_at == deadline
    stage.fleet.advance(1300, step=100)
    assert (stage.states(JOB), stage.job(JOB).cut_short_at) == (["n1"], deadline)
