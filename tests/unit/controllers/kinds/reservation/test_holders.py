"""Reserving is never worse than not reserving: holders, loans to preemptible jobs, and the end of a reservation."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.problems import Problem
from rmctl.controllers.fleet import drains
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from rmctl.resources.model import updated
from rmctl.store import resources
from rmctl.store.capacity import capacity_audit
from rmctl.store.pauses import PAUSED
from tests.support.api_user import ApiUser
from tests.support.array_fleet import ArrayFleet
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import ref_of
from tests.support.queue_stage import QueueStage, a_gpu_bundle, ready

SERVICE: dict[str, Any] = {"restartOn": "always"}
SPOT: dict[str, Any] = {"preemptible": True, "priority": -100}
ARRAY: dict[str, Any] = {"tasks": 9}


@pytest.fixture
def stage(tmp_path: Path, clouds: Clouds) -> Iterator[QueueStage]:
    """One node with four GPUs, in a pool with backfill."""
    fleet = ArrayFleet(tmp_path, clouds)
    fleet.hold_tasks()
    with closing(fleet.store):
        yield QueueStage(fleet, {"backfill": True})
        with fleet.store.read() as tx:
            assert [finding for finding in capacity_audit.audit(tx) if finding.node in fleet.agents] == []


def later(stage: QueueStage, seconds: int) -> str:
    return rfc3339(int(stage.fleet.clock.time) + seconds)


def booked(stage: QueueStage, name: str = "r") -> list[str]:
    return sorted(held.node for held in stage.get("reservation", name).status.allocations)


def inside(stage: QueueStage, bundle: str = "tv") -> list[tuple[str | None, str | None]]:
    statuses = (job.status for job in stage.jobs(bundle) if job.status.phase == "running")
    return sorted((status.node, status.reservation and status.reservation.name) for status in statuses)


def annotate(stage: QueueStage, name: str, key: str, value: str) -> None:
    stage.fleet.write(lambda tx: resources.replace(tx, resources.get(tx, ref_of(name)), annotations={key: value}))


def drain(stage: QueueStage, node: str = "n1") -> None:
    stage.fleet.write(lambda tx: drains.request(tx, node, {"timeoutMs": 60_000}))
    stage.fleet.advance(6, step=2)


@pytest.mark.parametrize("preempts", [True, False])
def test_a_holder_does_not_wait_behind_preemptible_work(stage: QueueStage, preempts: bool) -> None:
    stage.submit("spot", 4, **SPOT)
    stage.reserve("r", 4, holder="tv", preempts=preempts)
    stage.submit("tv", 4, priority=100)
    assert inside(stage) == [("n1", "r")]
    assert stage.states("spot") == ["Queued"]


def test_a_holder_starts_while_its_larger_reservation_is_queued(stage: QueueStage) -> None:
    stage.submit("other", 2)
    stage.reserve("r", 4, holder="tv")
    stage.submit("tv", 2)
    assert inside(stage) == [("n1", None)]
    assert ready(stage.get("reservation", "r"))[1].endswith("; tv/primary/j is on n1, outside the reservation")
    stage.finish("other")
    assert inside(stage) == [("n1", "r")]


@pytest.mark.parametrize(("gpus", "delay"), [(2, 0), (4, 600), (2, 600)])
def test_a_booking_that_is_too_small_or_too_late_does_not_block_its_holder(
    stage: QueueStage, gpus: int, delay: int
) -> None:
    stage.reserve("r", gpus, holder="tv", start=later(stage, delay), durationSeconds=60)
    stage.submit("spot", 2, **SPOT)
    stage.submit("tv", 4)
    assert inside(stage) == [("n1", "r")]
    stage.delete("r", "reservation")
    assert inside(stage) == [("n1", None)]


@pytest.mark.parametrize("order", [("job", "booking"), ("booking", "job")])
@pytest.mark.parametrize("shape", [{}, {"gang": True}, ARRAY], ids=["plain", "gang", "array"])
def test_preemptible_jobs_use_booked_gpus_and_have_left_by_the_start(
    stage: QueueStage, order: tuple[str, str], shape: dict[str, Any]
) -> None:
    for step in order:
        if step == "job":
            stage.submit("spot", 2, count=2, stopGraceSeconds=20, **SPOT, **shape)
        else:
            stage.reserve("r", 4, start=later(stage, 200), durationSeconds=60, preempts=order[0] == "job")
    stage.fleet.advance(170, step=10)
    assert booked(stage) == ["n1"]
    assert len(stage.fleet.manager.fleet.view.node("n1").claims) == 3
    stage.fleet.advance(10, step=5)
    assert len(stage.fleet.manager.fleet.view.node("n1").claims) == 1


def test_a_loan_ends_with_the_booking_that_it_was_taken_from(stage: QueueStage) -> None:
    stage.reserve("r", 4, start=later(stage, 100))
    stage.submit("spot", 4, **SPOT)
    assert ready(stage.job("spot"))[1] == f"is running on n1; it gives way to reservation/r at {later(stage, 95)}"
    stage.delete("r", "reservation")
    stage.fleet.advance(110, step=10)
    assert ready(stage.job("spot"))[1] == "is running on n1"
    assert stage.job("spot").status.attempt == 1


def test_a_borrower_cannot_be_made_non_preemptible(stage: QueueStage) -> None:
    stage.reserve("r", 4, start=later(stage, 100))
    ApiUser(stage.fleet).apply("bundle/spot", a_gpu_bundle(4, **SPOT))
    with pytest.raises(Problem, match="must stay preemptible"):
        ApiUser(stage.fleet).apply("bundle/spot", a_gpu_bundle(4))


def test_a_job_that_is_protected_beyond_the_start_does_not_borrow(stage: QueueStage) -> None:
    stage.submit("other", 4, seconds=60)
    stage.reserve("r", 4, start=later(stage, 600))
    stage.submit("spot", 4, **SPOT)
    annotate(stage, "bundle/spot", PROTECTED_UNTIL, later(stage, 900))
    stage.finish("other")
    assert stage.states("spot") == ["Queued"]


@pytest.mark.parametrize("shield", [PROTECTED_UNTIL, PAUSED, "reservation"])
def test_a_reservation_does_not_displace_a_shielded_job(stage: QueueStage, shield: str) -> None:
    stage.submit("spot", 4, **SPOT)
    if shield == "reservation":
        stage.reserve("own", 1, holder="spot")
    else:
        annotate(stage, "job/spot/primary/j", shield, later(stage, 900))
    stage.reserve("r", 2, preempts=True, start=later(stage, 600))
    assert booked(stage) == []


@pytest.mark.parametrize(("bundle", "name"), [("spot", "spot/primary/j"), ("blue/spot", "a job in another project")])
def test_a_reservation_names_its_victim_and_the_silent_node(stage: QueueStage, bundle: str, name: str) -> None:
    stage.fleet.apply("pool/local", {"disconnect": {"silentSeconds": 10, "lostSeconds": 900}})
    stage.submit(bundle, 4, **SPOT)
    stage.fleet.disconnect("n1")
    stage.reserve("r", 4, preempts=True)
    waiting = f"is taking over capacity on n1: 1 job must stop first ({name})"
    assert ready(stage.get("reservation", "r"))[1] == waiting
    stage.fleet.advance(30, step=10)
    silence = "n1 is not responding, so the stop cannot be confirmed"
    assert stage.fleet.why_of(stage.get("reservation", "r")).headline.rstrip(".").endswith(f"{waiting}; {silence}")


@pytest.mark.parametrize("gpus", [4, 5])
def test_a_reservation_names_a_protected_job_only_if_that_is_its_obstacle(stage: QueueStage, gpus: int) -> None:
    stage.submit("spot", 4, **SPOT)
    annotate(stage, "bundle/spot", PROTECTED_UNTIL, later(stage, 900))
    stage.reserve("r", gpus, preempts=True)
    message = ready(stage.get("reservation", "r"))[1]
    assert message.endswith("; it cannot preempt spot/primary/j, which is protected") == (gpus == 4), message


def test_a_reservation_from_an_earlier_release_displaces_no_job_until_it_is_changed(stage: QueueStage) -> None:
    stage.submit("spot", 4)
    stage.reserve("r", 4, preempts=True)
    old = stage.get("reservation", "r")
    stage.fleet.write(lambda tx: resources.replace_status(tx, old, updated(old.status, preempts_jobs=False)))
    stage.submit("spot", 4, **SPOT)
    stage.fleet.advance(40, step=10)
    assert stage.states("spot") == ["n1"]
    stage.reserve("r", 4, preempts=True, durationSeconds=600)
    assert stage.job("spot").status.last_exit.reason == "was preempted for reservation/r"
    assert stage.get("reservation", "r").status.phase == "active"


@pytest.mark.parametrize("count", [1, 2])
def test_a_drain_requeues_a_preemptible_service_that_fits_nowhere_else(stage: QueueStage, count: int) -> None:
    stage.submit("spot", 2, count=count, **SPOT, **SERVICE)
    previews = [(job["fits"], job["reason"]) for job in stage.fleet.preview_drain("n1")["jobs"]]
    assert previews == [(True, "is preemptible and fits on no other node, so it returns to the queue")] * count
    drain(stage)
    assert stage.fleet.get("drain/n1").status.phase == "done"
    stage.join("n2")
    assert stage.running("spot") == count


def test_a_drain_requeues_neither_a_run_nor_a_protected_service(stage: QueueStage) -> None:
    stage.submit("run", runToCompletion=True, **SPOT)
    stage.submit("live", **SPOT, **SERVICE)
    annotate(stage, "bundle/live", PROTECTED_UNTIL, later(stage, 900))
    drain(stage)
    assert stage.states("run", "live") == ["n1", "n1"]


@pytest.mark.parametrize("cause", ["update", "drain", "loss"])
@pytest.mark.parametrize("size", [1, 2])
def test_a_reservation_moves_with_its_holder(stage: QueueStage, cause: str, size: int) -> None:
    fields = {"count": size, "migrationStrategy": "overlap", **SERVICE}
    if size == 2:
        stage.join("n2")
    stage.reserve("r", 4, holder="tv", durationSeconds=9000, gang={"size": 2} if size == 2 else None)
    stage.submit("tv", 4, **fields)
    stage.join("n3")
    if cause == "update":
        stage.submit("tv", 4, env={"A": "1"}, **fields)
    elif cause == "drain":
        drain(stage)
    else:
        stage.fleet.disconnect("n1")
    stage.fleet.advance(400 if cause == "loss" else 30, step=10)
    assert "n3" in booked(stage)
    assert inside(stage) == [(node, "r") for node in booked(stage)]


@pytest.mark.parametrize("cause", ["update", "drain"])
@pytest.mark.parametrize("afterwards", ["booked", "borrowed", "free"])
def test_a_move_is_aborted_if_its_target_loses_its_capacity(stage: QueueStage, cause: str, afterwards: str) -> None:
    fleet = stage.fleet
    fields = {"migrationStrategy": "overlap", "preemptible": afterwards == "borrowed", **SERVICE}
    stage.join("n2", 5)
    stage.reserve("r", 4, holder="tv", durationSeconds=15, gang={"size": 2})
    stage.submit("tv", 4, **fields)
    fleet.becomes_ready = False
    if cause == "update":
        stage.submit("tv", 4, env={"A": "1"}, **fields)
    else:
        drain(stage)
    move = stage.job("tv").status.move
    assert (move.phase, move.target_node, move.reservation.name) == ("startingTarget", "n2", "r")
    if afterwards != "free":
        stage.reserve("next", 5, start=later(stage, 40) if afterwards == "borrowed" else None)
    fleet.advance(16, step=1)
    assert fleet.agents["n2"].instances[move.target].alive == (afterwards != "booked")
    fleet.advance(22, step=2)
    assert fleet.agents["n2"].instances[move.target].alive == (afterwards == "free")
    if (cause, afterwards) != ("drain", "borrowed"):  # a drain requeues a preemptible job that fits nowhere else
        assert stage.states("tv") == ["n1"]
    if (cause, afterwards) == ("drain", "booked"):  # without capacity for both instances, an update restarts the job
        assert stage.job("tv").status.instance_id == move.source


@pytest.mark.parametrize("is_protected", [True, False])
def test_a_reservation_stays_on_a_drained_node_as_long_as_its_holder(stage: QueueStage, is_protected: bool) -> None:
    stage.reserve("r", 2, holder="tv")
    stage.submit("tv", 2, **(SERVICE if is_protected else {"runToCompletion": True}))
    if is_protected:
        annotate(stage, "bundle/tv", PROTECTED_UNTIL, later(stage, 20))
    stage.join("n2")
    drain(stage)
    assert ready(stage.get("reservation", "r"))[1] == "is active on n1; it stays on n1 until its jobs can leave"
    if not is_protected:
        stage.finish("tv")
    stage.fleet.advance(25, step=5)
    assert booked(stage) == ["n2"]


def test_a_reservation_that_cannot_follow_its_holder_says_so(stage: QueueStage) -> None:
    stage.reserve("r", 4, holder="tv")
    stage.join("n2", 2)
    stage.submit("tv", 2, node="n2")
    message = "is active on n1; tv/primary/j is on n2, outside the reservation, which cannot be booked around it"
    assert ready(stage.get("reservation", "r"))[1] == message


@pytest.mark.parametrize("gang", [True, False])
def test_spot_work_in_a_gang_reservation_can_be_preempted_repeatedly(stage: QueueStage, gang: bool) -> None:
    stage.join("n2")
    stage.reserve("r", 4, holder="tv", gang={"size": 2}, preemptible=True, durationSeconds=9000)
    stage.submit("tv", 4, count=2, gang=gang)
    for name in ("first", "second"):
        stage.reserve(name, 4, preempts=True, durationSeconds=10)
        assert stage.get("reservation", name).status.phase == "active"
        stage.fleet.advance(16, step=2)
        assert inside(stage) == [("n1", "r"), ("n2", "r")]


@pytest.mark.parametrize("then", ["nothing", "deletion", "small job", "spot job", "next"])
def test_a_job_outlasts_its_reservation_if_nothing_needs_its_place(stage: QueueStage, then: str) -> None:
    stage.reserve("r", 4, holder="tv", end=later(stage, 20))
    stage.submit("tv", 3)
    if then == "deletion":
        stage.delete("r", "reservation")
    elif then == "small job":
        stage.submit("other", 1)
    elif then == "spot job":
        stage.submit("other", 4, **SPOT)
    elif then == "next":
        stage.reserve("next", 4, holder="tv", start=later(stage, 20))
    stage.fleet.advance(30, step=10)
    assert inside(stage) == [("n1", "next" if then == "next" else None)]
    assert stage.job("tv").status.attempt == 1


@pytest.mark.parametrize("rival", ["job", "job without a queue", "reservation"])
def test_a_job_leaves_with_its_reservation_if_its_place_is_needed(stage: QueueStage, rival: str) -> None:
    if rival == "job without a queue":
        stage.fleet.apply("pool/local", {"queue": None})
    stage.reserve("r", 4, holder="tv", durationSeconds=20)
    stage.submit("tv", 2, count=2)
    if rival == "reservation":
        stage.reserve("other", 2, start=later(stage, 600))
    else:
        stage.submit("other", 2)
    stage.fleet.advance(30, step=5)
    assert [job.status.attempt for job in stage.jobs("tv") if job.status.phase == "running"] == [1]


def test_a_job_that_found_its_own_place_keeps_it_after_the_reservation(stage: QueueStage) -> None:
    stage.submit("tv", 4)
    stage.reserve("r", 4, holder="tv", durationSeconds=20)
    stage.submit("other", 4)
    assert inside(stage) == [("n1", "r")]
    stage.fleet.advance(30, step=10)
    assert inside(stage) == [("n1", None)]


@pytest.mark.parametrize(("delay", "other_gpus", "node"), [(9000, 4, "n2"), (9000, 1, "n1"), (0, 4, "n1")])
def test_only_an_active_reservation_keeps_a_job_on_the_node_where_it_failed(
    stage: QueueStage, delay: int, other_gpus: int, node: str
) -> None:
    stage.submit("tv", 2, **SERVICE)
    stage.reserve("r", 2, holder="tv", start=later(stage, delay))
    stage.join("n2", other_gpus)
    stage.fleet.exit("job/tv/primary/j", 1)
    stage.fleet.advance(20, step=5)
    assert inside(stage) == [(node, "r")]
    assert booked(stage) == [node]


@pytest.mark.parametrize(("other_gpus", "node"), [(4, "n2"), (2, "n1")])
@pytest.mark.parametrize("has_job", [True, False])
def test_a_drain_warns_only_of_a_reservation_that_stays(
    stage: QueueStage, other_gpus: int, node: str, has_job: bool
) -> None:
    stage.reserve("r", 4, holder="tv")
    if has_job:
        stage.submit("tv", 4, migrationStrategy="overlap", **SERVICE)
    stage.join("n2", other_gpus)
    warnings = stage.fleet.preview_drain("n1")["warnings"]
    drain(stage)
    assert booked(stage) == [node]
    assert any("reservation/r stays on n1" in warning for warning in warnings) == (node == "n1")
