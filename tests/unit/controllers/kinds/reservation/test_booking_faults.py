"""A confirmed booking outranks the queue after a failure, and outlasts maintenance that has an end."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rmctl.controllers.fleet import drains
from rmctl.resources.instants import rfc3339
from rmctl.resources.status.health import health_of
from rmctl.store import resources
from rmctl.store.capacity import ledger
from tests.support.array_fleet import array_fleet
from tests.support.cloud_stage import Clouds
from tests.support.queue_stage import QueueStage, ready

HOUR = 3600
R = "lab/r"


@pytest.fixture
def stage(tmp_path: Path, clouds: Clouds) -> Iterator[QueueStage]:
    """One node with four GPUs."""
    with array_fleet(tmp_path, clouds) as fleet:
        fleet.hold_tasks()
        yield QueueStage(fleet, {"backfill": True, "projects": {"lab": {"limits": {"gpu": 4}}}})


def later(stage: QueueStage, seconds: int) -> str:
    return rfc3339(int(stage.fleet.clock.time) + seconds)


def book(stage: QueueStage, gpus: int = 4, name: str = R, **spec: Any) -> None:
    stage.reserve(name, gpus, **{"forProject": True, "durationSeconds": HOUR, **spec})


def booked(stage: QueueStage, name: str = R) -> list[str]:
    return [device.id for held in stage.get("reservation", name).status.allocations for device in held.devices]


def is_problem(resource: Any) -> bool:
    return health_of(resource).needs_attention(0)


def set_first_gpu(stage: QueueStage, *, healthy: bool) -> None:
    agent = stage.fleet.agents["n1"]
    first, *others = agent.inventory.devices
    agent.inventory = replace(agent.inventory, devices=(replace(first, healthy=healthy), *others))
    stage.fleet._connect(agent)
    stage.fleet.advance(1)


def drain(stage: QueueStage, **spec: Any) -> None:
    stage.fleet.write(lambda tx: drains.request(tx, "n1", {"whenEmpty": "keep", **spec}))


def uncordon(stage: QueueStage) -> None:
    def write(tx: Any) -> None:
        drains.reopen(tx, "n1", "")
        node = resources.get(tx, stage.fleet.get("node/n1").ref)
        resources.replace(tx, node, document=node.document | {"cordoned": False})

    stage.fleet.write(write)


@pytest.mark.parametrize("delay", [0, 600], ids=["active", "upcoming"])
@pytest.mark.parametrize("cause", ["gpu", "node", "drain"])
def test_a_booking_collects_freed_gpus_ahead_of_queued_jobs(stage: QueueStage, cause: str, delay: int) -> None:
    book(stage, start=later(stage, delay), sharedWith=["guest"])
    stage.join("n2")
    stage.submit("busy", 2, count=2, seconds=9 * HOUR)
    stage.submit("queued", 1, seconds=20 * HOUR, priority=100)
    if cause == "gpu":
        set_first_gpu(stage, healthy=False)
    elif cause == "drain":
        drain(stage)
    else:
        stage.fleet.disconnect("n1")
        stage.fleet.wait(lambda: stage.fleet.get("node/n1").status.phase == "lost", 500)
    stage.submit("guest/later", 2, seconds=20 * HOUR, node="n2")
    assert is_problem(stage.get("reservation", R))
    stage.finish("busy")
    assert stage.states("queued", "guest/later") == ["Queued", "Queued"]
    assert stage.running("busy") == 1
    stage.finish("busy")
    assert booked(stage) == ["n2-0", "n2-1", "n2-2", "n2-3"]
    assert not is_problem(stage.get("reservation", R))


def test_without_backfill_a_booking_gets_the_first_offer(stage: QueueStage) -> None:
    pool = stage.fleet.get("pool/local")
    stage.fleet.write(lambda tx: resources.replace(tx, pool, document=pool.document | {"queue": None}))
    book(stage)
    stage.join("n2")
    stage.submit("busy", 4)
    stage.submit("queued", 1, priority=100)
    set_first_gpu(stage, healthy=False)
    stage.finish("busy")
    assert booked(stage) == ["n2-0", "n2-1", "n2-2", "n2-3"]


def test_freed_capacity_is_not_offered_to_bookings_that_cannot_use_it(stage: QueueStage) -> None:
    book(stage, start=later(stage, HOUR))
    stage.join("n2", 2)
    stage.submit("busy", 2, node="n2")
    set_first_gpu(stage, healthy=False)
    stage.submit("queued", 2, node="n2")
    backlog = stage.fleet.manager.fleet.backlog("local")
    with stage.fleet.store.read() as tx:
        (released,) = ledger.list_allocations(tx, node="n2")
    backlog.unblock(released)
    assert [entry.resource.ref.kind for entry in backlog.offerable_heads(stage.fleet.clock.time)] == ["job"]


def test_a_job_that_ends_before_a_damaged_booking_begins_still_starts(stage: QueueStage) -> None:
    book(stage, start=later(stage, HOUR))
    stage.join("n2")
    stage.submit("busy", 2, seconds=9 * HOUR)
    set_first_gpu(stage, healthy=False)
    stage.submit("short", 2, seconds=60, node="n2")
    assert stage.states("short") == ["n2"]


def test_a_damaged_booking_begins_names_its_fault_and_serves_its_holder(stage: QueueStage) -> None:
    end = later(stage, HOUR + 20)
    book(stage, 2, start=later(stage, 20), sharedWith=["guest"])
    stage.submit("busy", 2, seconds=9 * HOUR)
    set_first_gpu(stage, healthy=False)
    stage.fleet.advance(25, step=5)
    reservation = stage.get("reservation", R)
    assert reservation.status.phase == "active"
    fault = "GPU n1-0 on n1 has failed; 1 of 2 GPUs is usable"
    prospect = "it moves as soon as other capacity fits, and what becomes free on n1 is held for it"
    assert ready(reservation) == ("Degraded", f"is active on n1 until {end}, but {fault}; {prospect}")
    assert [(fault.node, fault.usable_gpus) for fault in reservation.status.faults] == [("n1", 1)]
    stage.submit("guest/fit", 1, seconds=60)
    assert stage.states("guest/fit") == ["n1"]


def test_a_repaired_gpu_ends_the_hold(stage: QueueStage) -> None:
    book(stage)
    stage.join("n2")
    stage.submit("busy", 2, seconds=9 * HOUR)
    set_first_gpu(stage, healthy=False)
    stage.submit("queued", 1, seconds=20 * HOUR)
    assert stage.states("queued") == ["Queued"]
    set_first_gpu(stage, healthy=True)
    stage.fleet.wait(lambda: stage.states("queued") == ["n2"], 900)
    assert ready(stage.get("reservation", R))[0] == "Active"


def test_a_booking_inside_maintenance_is_a_problem(stage: QueueStage) -> None:
    book(stage, start=later(stage, 2 * HOUR))
    start, end = later(stage, HOUR), later(stage, 5 * HOUR)
    drain(stage, startAt=start, endAt=end)
    reservation = stage.get("reservation", R)
    assert is_problem(reservation)
    assert f"but n1 is scheduled for maintenance from {start} until {end}" in ready(reservation)[1]
    uncordon(stage)
    assert not is_problem(stage.get("reservation", R))


@pytest.mark.parametrize("delay", [None, 20], ids=["now", "scheduled"])
def test_bookings_after_maintenance_keep_and_get_the_node(stage: QueueStage, delay: int | None) -> None:
    end = later(stage, HOUR)
    book(stage, 2, start=end)
    stage.join("n2", 2)
    drain(stage, endAt=end, **({"startAt": later(stage, delay)} if delay else {}))
    stage.fleet.advance(30, step=10)
    book(stage, 4, "other/early", start=later(stage, 60))
    assert ready(stage.get("reservation", "other/early"))[1].endswith(f"starts at {later(stage, 2 * HOUR - 30)}")
    book(stage, 4, "other/after", start=later(stage, 3 * HOUR))
    assert (booked(stage), len(booked(stage, "other/after"))) == (["n1-0", "n1-1"], 4)
    stage.fleet.disconnect("n1")
    stage.fleet.wait(lambda: stage.fleet.get("node/n1").status.phase == "lost", 500)
    assert booked(stage) == ["n1-0", "n1-1"]
    assert not is_problem(stage.get("reservation", "other/after"))


def test_the_next_free_window_begins_when_maintenance_ends(stage: QueueStage) -> None:
    end = later(stage, HOUR)
    drain(stage, startAt=later(stage, 60), endAt=end)
    book(stage, start=later(stage, 120))
    assert ready(stage.get("reservation", R))[1].endswith(f"the next free window starts at {end}")


def test_an_overrun_is_a_problem_and_moves_the_later_bookings_that_fit_elsewhere(stage: QueueStage) -> None:
    drain(stage, startAt=later(stage, 10), endAt=later(stage, 40))
    book(stage, 2, start=later(stage, HOUR))
    book(stage, 4, "other/large", start=later(stage, 3 * HOUR))
    stage.join("n2", 2)
    stage.fleet.advance(30, step=10)
    assert not is_problem(stage.fleet.get("drain/n1"))
    stage.fleet.advance(20, step=10)
    assert ready(stage.fleet.get("drain/n1"))[0] == "Overrun"
    assert is_problem(stage.fleet.get("drain/n1"))
    assert booked(stage) == ["n2-0", "n2-1"]
    assert is_problem(stage.get("reservation", "other/large"))
    stage.submit("job", 4, seconds=60)
    assert stage.states("job") != ["n1"]
    uncordon(stage)
    assert not is_problem(stage.fleet.get("drain/n1"))
    assert not is_problem(stage.get("reservation", "other/large"))


@pytest.mark.parametrize("offset", [HOUR, -HOUR], ids=["after", "before"])
@pytest.mark.parametrize("gpus", [1, 2, 3])
def test_abutting_bookings_of_one_holder_get_the_same_gpus(stage: QueueStage, offset: int, gpus: int) -> None:
    stage.join("n2")
    start = int(stage.fleet.clock.time) + 2 * HOUR
    book(stage, 4, "other/a", start=rfc3339(start))
    book(stage, 2, "other/b", start=rfc3339(start))
    book(stage, 2, start=rfc3339(start))
    book(stage, gpus, "lab/next", start=rfc3339(start + offset))
    assert len(set(booked(stage, "lab/next")) & set(booked(stage))) == min(gpus, 2)
