"""A booking shows for how long it has been unused, and a pool may release a member's."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.store import events, resources
from tests.support.array_fleet import array_fleet
from tests.support.cloud_stage import Clouds
from tests.support.queue_stage import QueueStage, ready

R = "user--ana/r"
LIMITS = {"maxDurationSeconds": 86_400, "horizonSeconds": 86_400, "maxGpuHours": 99}


@pytest.fixture
def stage(tmp_path: Path, clouds: Clouds) -> Iterator[QueueStage]:
    """A member has booked the only node, and the pool releases a booking after 200 seconds."""
    with array_fleet(tmp_path, clouds) as fleet:
        stage = QueueStage(fleet, {}, nodes=0)
        set_limit(stage, 200)
        stage.join("n1", runs_owners=True)
        stage.reserve(R, 4, forProject=True, durationSeconds=7200, sharedWith=["user--ben"])
        yield stage


def set_limit(stage: QueueStage, seconds: int | None) -> None:
    pool = stage.fleet.get("pool/local")
    queue = {"backfill": True, "memberReservations": LIMITS | {"maxUnusedSeconds": seconds}}
    stage.fleet.write(lambda tx: resources.replace(tx, pool, document=pool.document | {"queue": queue}))


def phase(stage: QueueStage, name: str = R) -> str:
    return stage.get("reservation", name).status.phase


def unused_seconds(stage: QueueStage) -> float | None:
    unused = stage.get("reservation", R).status.unused
    return None if unused is None else unused.seconds_at(stage.fleet.clock.time)


def warnings(stage: QueueStage) -> list[str]:
    uid = stage.get("reservation", R).uid
    with stage.fleet.store.read() as tx:
        return [each.type for each in reversed(events.list_for(tx, uid=uid, limit=99)) if each.severity == "Warning"]


def test_a_no_show_is_warned_and_then_released_to_the_queue(stage: QueueStage) -> None:
    stage.submit("spot", 1, preemptible=True, priority=-100)
    stage.submit("queued", 3)
    stage.fleet.advance(190, step=10)
    assert warnings(stage) == ["ReservationUnused"]
    assert "unless a job uses it" in ready(stage.get("reservation", R))[1]
    assert stage.states("spot", "queued") == ["n1", "Queued"]
    stage.fleet.advance(30, step=10)
    assert warnings(stage) == ["ReservationUnused", "ReservationReleased"]
    assert ready(stage.get("reservation", R)) == ("Expired", "was released, because no job had used it for 3m20s")
    assert stage.states("spot", "queued") == ["n1", "n1"]
    assert stage.job("spot").status.attempt == 1


def test_nothing_is_released_by_default_or_without_a_warning(stage: QueueStage) -> None:
    set_limit(stage, None)
    stage.fleet.advance(300, step=20)
    assert unused_seconds(stage) == pytest.approx(300, abs=1)
    set_limit(stage, 200)
    stage.fleet.advance(80, step=20)
    assert (phase(stage), warnings(stage)) == ("active", ["ReservationUnused"])
    set_limit(stage, 2000)
    stage.fleet.advance(120, step=20)
    assert phase(stage) == "active"


def test_only_a_members_booking_is_released(stage: QueueStage) -> None:
    stage.join("n2")
    stage.reserve("class/r", 4, forProject=True)
    stage.fleet.advance(240, step=20)
    assert (phase(stage), phase(stage, "class/r")) == ("expired", "active")


@pytest.mark.parametrize("job", ["user--ana/a", "user--ben/b"])
def test_even_a_short_job_restarts_the_count(stage: QueueStage, job: str) -> None:
    stage.fleet.advance(180, step=20)
    stage.submit(job, 1, seconds=60)
    assert unused_seconds(stage) is None
    stage.finish(job)
    stage.fleet.advance(180, step=20)
    assert phase(stage) == "active"
    assert unused_seconds(stage) == pytest.approx(180, abs=1)


@pytest.mark.parametrize("excuse", ["waiting job", "silent node", "stopped server"])
def test_time_in_which_the_holder_could_not_use_it_does_not_count(stage: QueueStage, excuse: str) -> None:
    stage.fleet.advance(120, step=20)
    if excuse == "waiting job":
        stage.submit("user--ana/a", 1, requirements={"requiredCapabilities": ["absent"]})
        stage.fleet.advance(300, step=20)
        stage.delete("user--ana/a")
    elif excuse == "silent node":
        agent = stage.fleet.agents["n1"]
        stage.fleet.disconnect("n1")
        stage.fleet.advance(300, step=20)
        stage.fleet._connect(agent)
    else:
        stage.fleet.clock.time += 100
        stage.fleet.restart_server()
    stage.fleet.advance(20, step=10)
    assert phase(stage) == "active"
    assert 100 <= unused_seconds(stage) < 200
    stage.fleet.advance(200, step=20)
    assert phase(stage) == "expired"


@pytest.mark.parametrize("gpus", [0, 8], ids=["needs no GPU", "fits no node"])
def test_a_job_that_cannot_use_the_gpus_does_not_keep_the_booking(stage: QueueStage, gpus: int) -> None:
    stage.submit("user--ana/j", gpus)
    stage.fleet.advance(220, step=20)
    assert phase(stage) == "expired"
    assert stage.states("user--ana/j") == ["NoFit" if gpus else "n1"]
