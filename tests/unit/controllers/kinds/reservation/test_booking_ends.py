"""No job is pulled into a project's reservation that would end it for good, and a job has one deadline."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.operations.workload import Filters, list_workload
from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.resources.canonical_json import without
from rmctl.store import resources
from rmctl.store.pauses import PAUSED
from tests.support.array_fleet import array_fleet
from tests.support.cloud_stage import Clouds
from tests.support.member_bookings import (
    ADMIN,
    ANA,
    BATCH,
    BEN,
    HOUR,
    LONG,
    QUEUE,
    SPOT,
    R,
    apply,
    book,
    edit,
    jobs_on,
    later,
)
from tests.support.queue_stage import QueueStage, a_gpu_bundle, ready

SHAPES = pytest.mark.parametrize(
    "shape", [{}, {"gang": True, "count": 2}, {"tasks": 3}], ids=["plain", "gang", "array"]
)
SHAPES_AT_NIGHT = pytest.mark.parametrize(
    "shape",
    [
        pytest.param({}, id="plain"),
        pytest.param({"gang": True, "count": 2}, id="gang", marks=pytest.mark.night),
        pytest.param({"tasks": 3}, id="array", marks=pytest.mark.night),
    ],
)
SHARED = ["user--ben"]


@pytest.fixture
def stage(tmp_path: Path, clouds: Clouds) -> Iterator[QueueStage]:
    with array_fleet(tmp_path, clouds) as fleet:
        fleet.hold_tasks()
        stage = QueueStage(fleet, QUEUE, nodes=0)
        stage.join("n1", runs_owners=True)
        yield stage


def book_before_a_rival(stage: QueueStage, **spec: Any) -> None:
    """Another member's job is first in the queue for the whole node."""
    book(stage, **{"durationSeconds": 70, **spec})
    stage.submit("user--cy/rival", 4, **LONG)


def row_of(stage: QueueStage, project: str) -> Any:
    filters = Filters(frozenset(), frozenset(), frozenset(), frozenset(), ended=False, tasks=False)
    with stage.fleet.store.read() as tx:
        return next(row for row in list_workload(tx, ADMIN, filters) if row["project"] == project)


def signals(stage: QueueStage, name: str) -> int:
    with stage.fleet.store.read() as tx:
        records = FleetReader(tx, stage.fleet.manager.fleet, 0.0).effects(stage.job(name).uid)
    return sum(record.kind == "SignalJob" for record in records)


@SHAPES
@pytest.mark.parametrize("backfill", [True, False])
def test_sharing_does_not_pull_in_a_job_that_would_be_lost(stage: QueueStage, backfill: bool, shape: Any) -> None:
    edit(stage, stage.fleet.get("pool/local"), queue=QUEUE | {"backfill": backfill})
    book_before_a_rival(stage)
    stage.submit("user--ben/b", 1, **LONG, **shape)
    book(stage, durationSeconds=70, sharedWith=SHARED)
    assert jobs_on(stage, "user--ben") == 0
    assert f"--reservation {R}" in stage.why("user--ben/b")
    stage.fleet.advance(80, step=10)
    stage.finish("user--cy/rival")
    assert jobs_on(stage, "user--ben") > 0


@SHAPES_AT_NIGHT
@pytest.mark.parametrize(
    "job",
    [
        {**LONG, "seconds": 30},
        {**LONG, "requeue": True},
        {**LONG, "requirements": {}},
        {**LONG, "reservation": R},
    ],
    ids=["finishes", "requeues", "restarts", "names it"],
)
def test_a_colleagues_job_enters_if_the_end_cannot_surprise_it(stage: QueueStage, job: Any, shape: Any) -> None:
    book_before_a_rival(stage, sharedWith=SHARED)
    stage.submit("user--ben/b", 1, **job, **shape)
    assert jobs_on(stage, "user--ben") > 0


def test_a_colleagues_job_without_a_time_limit_stays_out(stage: QueueStage) -> None:
    book_before_a_rival(stage, sharedWith=SHARED)
    stage.submit("user--ben/b", 1, **BATCH)
    assert stage.states("user--ben/b") == ["Queued"]


def test_a_colleagues_job_does_not_start_ahead_of_a_booking_that_would_cut_it(stage: QueueStage) -> None:
    book(stage, start=later(stage, 60), durationSeconds=60, sharedWith=SHARED)
    stage.reserve("next", 4, start=later(stage, 600), durationSeconds=HOUR)
    stage.submit("user--ben/b", 1, **LONG)
    assert stage.states("user--ben/b") == ["Queued"]


@SHAPES_AT_NIGHT
@pytest.mark.parametrize("backfill", [True, False])
def test_a_colleagues_job_that_is_first_in_the_queue_outlives_it(stage: QueueStage, backfill: bool, shape: Any) -> None:
    edit(stage, stage.fleet.get("pool/local"), queue=QUEUE | {"backfill": backfill})
    book(stage, durationSeconds=70)
    stage.submit("user--ben/b", 1, **LONG, **shape)
    stage.submit("user--cy/rival", 4, **LONG)
    book(stage, durationSeconds=70, sharedWith=SHARED)
    running = jobs_on(stage, "user--ben")
    stage.fleet.advance(80, step=10)
    assert jobs_on(stage, "user--ben") == running > 0
    assert stage.states("user--cy/rival") == ["Queued"]


def test_a_colleagues_long_job_prefers_a_free_node_to_the_booking(stage: QueueStage) -> None:
    book(stage, durationSeconds=70, sharedWith=SHARED)
    stage.join("n2", runs_owners=True)
    stage.submit("user--ben/long", 4, **LONG)
    stage.submit("user--ana/own", 4, timeLimitSeconds=10)
    assert stage.states("user--ben/long", "user--ana/own") == ["n2", "n1"]


def test_borrowers_are_not_recalled_for_a_job_that_stays_out(stage: QueueStage) -> None:
    book_before_a_rival(stage, sharedWith=SHARED, durationSeconds=HOUR)
    stage.submit("spot", 4, **SPOT)
    stage.submit("user--ben/b", 1, **LONG)
    stage.fleet.advance(20, step=10)
    assert (stage.states("spot"), stage.job("spot").status.attempt) == (["n1"], 1)


@SHAPES
def test_the_holders_job_stays_out_once_it_has_waited(stage: QueueStage, shape: Any) -> None:
    book_before_a_rival(stage)
    stage.submit("user--ana/first", 4, **LONG)
    stage.submit("user--ana/second", 1, **LONG, **shape)
    stage.finish("user--ana/first")
    assert jobs_on(stage, "user--ana") == 0
    assert "--reservation r" in stage.why("user--ana/second")
    assert "--reservation r" in ready(stage.job("user--ana/second"))[1]
    assert "is waiting" not in ready(stage.get("reservation", R))[1]


@pytest.mark.parametrize(
    "job",
    [{**LONG, "seconds": 30}, {**LONG, "requeue": True}, {**LONG, "reservation": "r"}, BATCH],
    ids=["finishes", "requeues", "names it", "no limit"],
)
def test_the_holders_other_jobs_enter_after_a_wait(stage: QueueStage, job: Any) -> None:
    book_before_a_rival(stage)
    stage.submit("user--ana/first", 4, **LONG)
    stage.submit("user--ana/second", 4, **job)
    stage.finish("user--ana/first")
    assert stage.states("user--ana/second") == ["n1"]


@pytest.mark.parametrize(("seconds", "state"), [(None, "n1"), (8 * HOUR, "Queued")], ids=["default", "stated"])
def test_the_pools_default_limit_is_not_a_stated_one(stage: QueueStage, seconds: int | None, state: str) -> None:
    edit(stage, stage.fleet.get("pool/local"), queue=QUEUE | {"maxTimeSeconds": 8 * HOUR})
    book_before_a_rival(stage)
    stage.submit("user--ana/first", 4, **LONG)
    apply(stage, "bundle", "user--ana/second", a_gpu_bundle(4, seconds, **BATCH), ANA)
    stage.finish("user--ana/first")
    assert stage.states("user--ana/second") == [state]


def test_applying_a_bundle_from_an_earlier_release_again_changes_nothing(stage: QueueStage) -> None:
    bundle = a_gpu_bundle(**BATCH)
    apply(stage, "bundle", "user--ana/a", bundle, ANA)
    stored = stage.get("bundle", "user--ana/a")
    edit(stage, stored, jobs=[without(entry, "defaultTimeLimitSeconds") for entry in stored.document["jobs"]])
    generation = stage.get("bundle", "user--ana/a").generation
    apply(stage, "bundle", "user--ana/a", bundle, ANA)
    assert stage.get("bundle", "user--ana/a").generation == generation


def test_a_bundles_own_reservation_takes_its_waiting_job(stage: QueueStage) -> None:
    stage.reserve("r", 4, durationSeconds=70, holder="fit")
    stage.submit("user--cy/rival", 4, **LONG)
    stage.submit("fit", 4, count=2, **LONG)
    stage.finish("fit")
    assert stage.running("fit") == 1


def test_the_holders_job_outlives_the_booking_if_nobody_was_there_first(stage: QueueStage) -> None:
    book(stage, durationSeconds=70)
    for name in ("first", "second", "third"):
        stage.submit(f"user--ana/{name}", 4, **LONG)
    stage.finish("user--ana/first")
    assert stage.states("user--ana/second") == ["n1"]
    stage.submit("user--cy/rival", 4, **LONG)
    stage.fleet.advance(80, step=10)
    assert stage.states("user--ana/second") == ["n1"]


def test_naming_a_reservation_that_is_gone_accepts_no_others_end(stage: QueueStage) -> None:
    book_before_a_rival(stage, sharedWith=SHARED)
    stage.submit("user--ben/b", 1, reservation="gone", **LONG)
    assert stage.states("user--ben/b") == ["Queued"]


@pytest.mark.parametrize(("delay", "state"), [(0, "n1"), (200, "Queued")])
def test_a_start_time_counts_as_a_wait_unless_it_is_the_bookings(stage: QueueStage, delay: int, state: str) -> None:
    book(stage, start=later(stage, 301), durationSeconds=300)
    begin = later(stage, 300 + delay)
    stage.reserve("next", 4, start=later(stage, 700), durationSeconds=HOUR)
    bundle = a_gpu_bundle(4, **LONG) | {"startDateTime": begin}
    apply(stage, "bundle", "user--ana/a", bundle, ANA)
    stage.fleet.advance(320 + delay, step=40)
    assert stage.states("user--ana/a") == [state]


def test_a_long_wait_for_a_borrower_counts(stage: QueueStage) -> None:
    book_before_a_rival(stage, durationSeconds=700)
    stage.submit("spot", 4, **SPOT)
    spot = stage.job("spot").ref
    stage.fleet.write(lambda tx: resources.replace(tx, resources.get(tx, spot), annotations={PAUSED: "true"}))
    stage.submit("user--ana/a", 4, **LONG)
    stage.fleet.advance(660, step=60)
    stage.fleet.write(lambda tx: resources.replace(tx, resources.get(tx, spot), annotations={}))
    stage.fleet.advance(10, step=5)
    assert stage.states("user--ana/a") == ["Queued"]


def test_waiting_for_a_dependency_counts(stage: QueueStage) -> None:
    book_before_a_rival(stage)
    stage.submit("user--ana/first", 1, **LONG)
    stage.submit("user--ana/second", 1, after={"first/j": "completed"}, **LONG)
    stage.finish("user--ana/first")
    assert stage.states("user--ana/second") == ["Queued"]


@pytest.mark.parametrize(("seconds", "tasks"), [(8 * HOUR, 0), (30, 1)])
@pytest.mark.parametrize("size", [{"gpus": 4}, {"gpus": 1, "count": 1}], ids=["full", "count"])
def test_an_arrays_next_task_starts_only_if_it_can_finish(
    stage: QueueStage, size: Any, seconds: int, tasks: int
) -> None:
    book_before_a_rival(stage)
    stage.submit("user--ana/a", tasks=3, seconds=seconds, **size, **BATCH)
    assert jobs_on(stage, "user--ana") == 1
    stage.fleet.finish(0)
    stage.fleet.advance(2)
    assert jobs_on(stage, "user--ana") == tasks


def test_a_colleagues_array_gets_no_task_that_no_longer_fits(stage: QueueStage) -> None:
    book_before_a_rival(stage, sharedWith=SHARED)
    stage.submit("user--ben/b", 4, tasks=3, seconds=50, **BATCH)
    stage.fleet.advance(30, step=10)
    stage.fleet.finish(0)
    stage.fleet.advance(2)
    assert jobs_on(stage, "user--ben") == 0


@SHAPES
@pytest.mark.parametrize("delay", [0, 60], ids=["at submission", "at its start"])
def test_the_holders_job_starts_with_a_warning_once_borrowers_have_left(
    stage: QueueStage, delay: int, shape: Any
) -> None:
    book(stage, start=later(stage, delay), durationSeconds=600)
    stage.reserve("next", 4, start=later(stage, 900), durationSeconds=HOUR)
    stage.submit("spot", 4, **SPOT)
    stage.submit("user--cy/rival", 4, **LONG)
    bundle = a_gpu_bundle(1, priority=-500, **LONG, **shape)
    assert "reservation/r ends at" in apply(stage, "bundle", "user--ana/a", bundle, ANA)
    stage.fleet.advance(delay + 10, step=5)
    assert jobs_on(stage, "user--ana") == shape.get("count", shape.get("tasks", 1))


def test_a_wait_in_one_booking_does_not_close_the_next(stage: QueueStage) -> None:
    book_before_a_rival(stage, start=later(stage, 0))
    stage.delete("user--cy/rival")
    book(stage, name="user--ana/next", start=later(stage, 100), durationSeconds=60)
    stage.reserve("last", 4, start=later(stage, 200), durationSeconds=HOUR)
    stage.submit("user--ana/first", 4, **LONG)
    stage.submit("user--ana/second", 4, **LONG)
    stage.finish("user--ana/first")
    stage.fleet.advance(110, step=10)
    assert stage.states("user--ana/second") == ["n1"]


def test_a_job_that_stays_out_is_not_warned_of_a_stop(stage: QueueStage) -> None:
    book(stage, sharedWith=SHARED)
    assert apply(stage, "bundle", "user--ben/b", a_gpu_bundle(**LONG), BEN) == ""
    assert "ends at" in apply(stage, "bundle", "user--ben/c", a_gpu_bundle(reservation=R, **LONG), BEN)


def book_twice(stage: QueueStage, seconds: int, **spec: Any) -> float:
    """Book the node for 40 seconds, and directly afterwards. Return the second booking's end."""
    start, end = later(stage, 40), later(stage, 40 + seconds)
    book(stage, end=start, durationSeconds=None, **spec)
    book(stage, name="user--ana/tue", start=start, end=end, durationSeconds=None, **spec)
    stage.submit("user--cy/rival", 4, **LONG)
    return stage.get("reservation", "user--ana/tue").status.end


@pytest.mark.parametrize(("seconds", "state"), [(100, "n1"), (HOUR, "Queued")])
def test_a_job_may_finish_in_an_abutting_booking(stage: QueueStage, seconds: int, state: str) -> None:
    book_twice(stage, 120, sharedWith=SHARED)
    stage.submit("user--ben/b", 2, seconds=seconds, **BATCH)
    stage.fleet.advance(60, step=10)
    assert stage.states("user--ben/b") == [state]


def test_an_abutting_booking_that_is_not_shared_does_not_count(stage: QueueStage) -> None:
    book_twice(stage, 120)
    edit(stage, stage.get("reservation", R), sharedWith=SHARED)
    stage.submit("user--ben/b", 2, seconds=100, **BATCH)
    assert stage.states("user--ben/b") == ["Queued"]


def test_the_deadline_is_the_end_of_the_abutting_booking(stage: QueueStage) -> None:
    end = book_twice(stage, 60)
    assert apply(stage, "bundle", "user--ana/short", a_gpu_bundle(0, 60, reservation="r", **BATCH), ANA) == ""
    stage.delete("user--ana/short")
    stage.submit("user--ana/a", 4, warning={"signal": "USR1", "seconds": 10}, **LONG)
    job = stage.job("user--ana/a")
    assert job.cut_short_at == end
    assert row_of(stage, "user--ana")["timeLimitSeconds"] == int(end - job.status.started_at)
    stage.fleet.advance(80, step=5)
    assert signals(stage, "user--ana/a") == 0
    stage.fleet.advance(10, step=2)
    assert signals(stage, "user--ana/a") == 1


def test_the_deadline_follows_a_booking_that_is_made_or_deleted_later(stage: QueueStage) -> None:
    first, second = later(stage, HOUR), later(stage, 2 * HOUR)
    book(stage, end=first, durationSeconds=None)
    stage.submit("user--cy/rival", 4, **LONG)
    stage.submit("user--ana/a", 4, **LONG)
    stage.delete("user--cy/rival")
    stage.reserve("last", 4, start=second, durationSeconds=HOUR)
    book(stage, name="user--ana/tue", start=first)
    assert stage.job("user--ana/a").cut_short_at == stage.get("reservation", "user--ana/tue").status.end
    stage.delete("user--ana/tue", "reservation")
    assert stage.job("user--ana/a").cut_short_at == stage.get("reservation", R).status.end


@pytest.mark.parametrize(
    ("obstacle", "reason"),
    [("booking", "Reservation"), ("own booking", "Reservation"), ("drain", "Maintenance"), ("job", None)],
)
def test_the_workload_says_what_a_job_is_waiting_for(stage: QueueStage, obstacle: str, reason: str | None) -> None:
    if obstacle == "drain":
        stage.fleet.write(lambda tx: drains.request(tx, "n1", {"startAt": later(stage, 100)}))
    elif obstacle == "job":
        stage.submit("other", 4)
    else:
        book_before_a_rival(stage, sharedWith=SHARED if obstacle == "own booking" else [])
    stage.submit("user--ben/b", 1, **LONG)
    assert row_of(stage, "user--ben").get("closedBy") == reason
