"""Reservation preemption: victim selection, capacity handover and status messages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rmctl.controllers.fleet.changes import Preempt
from rmctl.controllers.runtime.decision import Decision
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources.instants import rfc3339
from rmctl.store import resources
from rmctl.store.capacity import capacity_audit
from rmctl.store.errors import InsufficientCapacity
from rmctl.store.pauses import PAUSED
from tests.support.queue_keys import commit_decision
from tests.support.reservation_world import START, ReservationWorld

Make = Callable[..., ReservationWorld]
FULL = "no node fits: 1 node has 0 gpu free, 2 needed"


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    worlds: list[ReservationWorld] = []

    def make_world(scheduling: Scheduling = Scheduling(), **nodes: int) -> ReservationWorld:  # noqa: B008
        worlds.append(ReservationWorld(tmp_path / str(len(worlds)), scheduling, **nodes))
        return worlds[-1]

    yield make_world
    for world in worlds:
        with world.store.read() as tx:
            findings = [finding for finding in capacity_audit.audit(tx) if finding.kind in ("ledger", "over")]
        world.close()
        assert findings == []


def crowded(make: Make, **scheduling) -> ReservationWorld:
    """One node with two GPUs, both in the preemptible reservation `spot`, and a job on each."""
    world = make(Scheduling(**scheduling), a=2)
    world.reserve("spot", 2, preemptible=True)
    world.settle()
    assert world.job("one", "spot", "a-0")
    assert world.job("two", "spot", "a-1")
    return world


@pytest.mark.parametrize("placer", ["inline", "pool-lease"])
def test_capacity_is_handed_over_once_the_last_job_has_stopped(make: Make, placer: str) -> None:
    world = crowded(make, placer=placer)
    world.reserve("urgent", 2, preempts=True)
    world.run_due()
    assert world.stopping_jobs() == ["one", "two"]
    stopping = "2 jobs of reservation spot must stop"
    taking_over = f"is taking over capacity on a: {stopping} first (one, two)"
    assert world.condition_tuple("urgent") == ("False", "Preempting", taking_over)
    assert world.condition_tuple("urgent", "Booked") == ("False", "Preempting", f"{stopping} on a first")
    message = f"was preempted by reservation urgent and is waiting for capacity: {FULL}"
    assert world.condition_tuple("spot") == ("False", "NoFit", message)
    assert world.condition_tuple("spot", "Preempted") == (
        "True",
        "StrongerReservation",
        "preempted by reservation urgent",
    )
    assert "Preempted preempted by reservation urgent" in world.events("spot")
    assert "PlacementDecision booked on a; preempting reservation spot" in world.events("urgent")
    world.stop("one")
    assert world.condition_tuple("urgent") == (
        "False", "Preempting", "is taking over capacity on a: 1 job of reservation spot must stop first (two)",
    )  # fmt: skip
    world.stop("two")
    assert world.condition_tuple("urgent") == ("True", "Active", "is active on a")
    assert (world.places("urgent"), world.places("spot")) == (["a-0", "a-1"], [])


def test_non_preemptible_reservation_is_never_preempted(make: Make) -> None:
    world = make(a=2)
    world.reserve("firm", 2)
    world.settle()
    world.reserve("urgent", 2, preempts=True)
    world.settle()
    assert (world.places("firm"), world.condition_tuple("firm", "Preempted")) == (["a-0", "a-1"], None)
    assert world.condition_tuple("urgent") == ("False", "NoFit", f"is waiting for capacity: {FULL}")


def test_victim_that_becomes_non_preemptible_keeps_its_booking(make: Make) -> None:
    world = make(a=2)
    world.reserve("spot", 2, preemptible=True)
    world.settle()
    world.reserve("urgent", 2, preempts=True)
    agree(world)
    world.reserve("spot", 2)
    world.settle()
    assert (world.places("spot"), world.places("urgent")) == (["a-0", "a-1"], [])
    assert world.condition_tuple("spot") == ("True", "Active", "is active on a")


def agree(world: ReservationWorld) -> None:
    """Reconcile until the victim has acknowledged the preemption, and no further."""
    while not world.find("spot").status.preempted_by:
        assert world.run_one()
    assert world.places("spot") == ["a-0", "a-1"]


def test_victim_keeps_its_booking_if_the_preemptor_is_deleted_first(make: Make) -> None:
    world = crowded(make)
    world.reserve("urgent", 2, preempts=True)
    agree(world)
    message = "is active on a until it yields to reservation urgent"
    assert world.condition_tuple("spot") == ("True", "Active", message)
    world.delete("urgent")
    world.run_due()
    assert (world.places("spot"), world.stopping_jobs()) == (["a-0", "a-1"], [])
    assert (world.condition_tuple("spot"), world.find("spot").status.preempted_by) == (
        ("True", "Active", "is active on a"),
        (),
    )


@pytest.mark.parametrize("change", ["deleted", "smaller"])
def test_victim_is_rebooked_if_the_capacity_is_no_longer_needed(make: Make, change: str) -> None:
    world = crowded(make)
    world.reserve("urgent", 2, preempts=True)
    world.run_due()
    if change == "deleted":
        world.delete("urgent")
    else:
        world.reserve("urgent", preempts=True, amounts={"vcpuMilli": 100})
    world.settle()
    world.stop("one", "two")
    world.settle(1)
    assert world.places("spot") == ["a-0", "a-1"]
    assert (world.condition_tuple("spot"), world.condition_tuple("spot", "Preempted")) == (
        ("True", "Active", "is active on a"),
        None,
    )


def test_victim_moves_immediately_if_another_node_fits(make: Make) -> None:
    world = make(a=2)
    world.reserve("spot", 1, preemptible=True)
    world.settle()
    assert world.job("one", "spot", "a-0")
    world.node("b", 1)
    world.reserve("urgent", 2, preempts=True)
    world.run_due()
    assert (world.places("spot"), world.condition_tuple("spot")) == (["b-0"], ("True", "Active", "is active on b"))
    assert world.events("spot")[-2:] == ["Preempted preempted by reservation urgent", "PlacementDecision booked on b"]
    assert (world.stopping_jobs(), world.condition_tuple("urgent")[1]) == (["one"], "Preempting")


def test_two_preemptors_share_the_capacity_of_one_victim(make: Make) -> None:
    world = make(a=2, b=2)
    for name in ("old", "spot"):
        world.reserve(name, 2, preemptible=True)
        world.settle()
    devices = world.places("spot")
    for device in devices:
        assert world.job(f"on-{device}", "spot", device)
    for name in ("first", "second"):
        world.reserve(name, 1, preempts=True)
    world.settle()
    assert sorted(world.places("first") + world.places("second")) == devices
    assert len(world.places("old")) == 2
    world.stop(f"on-{world.places('first')[0]}")
    assert [world.condition_tuple(name)[1] for name in ("first", "second")] == ["Active", "Preempting"]
    world.stop(f"on-{world.places('second')[0]}")
    assert world.condition_tuple("second")[1] == "Active"


def test_victims_do_not_preempt_each_other_in_turn(make: Make) -> None:
    world = make(a=2)
    world.reserve("spot", 2, preemptible=True)
    world.settle()
    for name in ("first", "second"):
        world.reserve(name, 2, preempts=True)
        world.settle()
    assert world.settle(60) < 10
    assert (world.places("first"), world.places("second")) == (["a-0", "a-1"], [])
    world.delete("first")
    world.settle()
    assert (world.places("second"), world.places("spot")) == (["a-0", "a-1"], [])


@pytest.mark.parametrize(("weak", "strong"), [({"wholeNode": True}, {"gpus": 2}), ({"gpus": 1}, {"wholeNode": True})])
def test_whole_nodes_preempt_and_are_preempted(make: Make, weak, strong) -> None:
    world = make(a=2)
    world.reserve("spot", preemptible=True, **weak)
    world.settle()
    device = world.places("spot")[0]
    assert world.job("one", "spot", device)
    world.reserve("urgent", preempts=True, **strong)
    world.run_due()
    assert (world.condition_tuple("urgent")[1], world.stopping_jobs(), world.places("spot")) == (
        "Preempting",
        ["one"],
        [],
    )
    world.stop("one")
    assert world.condition_tuple("urgent")[1] == "Active"


def test_gang_preempts_only_what_it_needs_and_is_preempted_as_a_whole(make: Make) -> None:
    world = make(a=2, b=2, c=2)
    world.reserve("old", 2, preemptible=True)
    world.settle()
    world.reserve("pair", 2, preemptible=True, gang={"size": 2})
    world.settle()
    assert len(world.places("pair")) == 4
    world.reserve("one", 2, preempts=True)
    world.settle()
    assert (len(world.places("one")), world.places("pair"), len(world.places("old"))) == (2, [], 2)
    world.reserve("all", 2, preempts=True, gang={"size": 2})
    world.settle()
    assert (len(world.places("all")), world.places("old"), len(world.places("one"))) == (4, [], 2)


def test_victim_keeps_its_booking_until_a_future_preemptor_starts(make: Make) -> None:
    world = crowded(make)
    start = rfc3339(START + 3600)
    world.reserve("tonight", 2, preempts=True, start=start, durationSeconds=600)
    world.settle()
    assert world.condition_tuple("tonight")[1] == "NotYet"
    assert (world.places("spot"), world.stopping_jobs()) == (["a-0", "a-1"], [])
    then = f"then yields to reservation tonight; no other capacity is available yet: {FULL}"
    assert world.condition_tuple("spot") == ("True", "Active", f"is active on a until {start}, {then}")
    assert sorted(allocation.ends_at for allocation in world.allocations()) == [*[START + 3600] * 3, START + 4200]
    world.settle(3600)
    assert world.stopping_jobs() == ["one", "two"]
    assert world.places("spot") == []
    world.stop("one", "two")
    world.settle(600)
    assert (world.condition_tuple("tonight")[1], world.places("spot")) == ("Expired", ["a-0", "a-1"])


def test_victims_window_is_restored_if_the_future_preemptor_is_deleted(make: Make) -> None:
    world = crowded(make)
    world.reserve("tonight", 2, preempts=True, start=rfc3339(START + 3600), durationSeconds=600)
    world.settle()
    world.delete("tonight")
    world.settle()
    assert world.condition_tuple("spot") == ("True", "Active", "is active on a")
    assert [allocation.ends_at for allocation in world.allocations()] == [None, None, None], (
        "the victim's jobs must keep their allocations too"
    )


def test_growing_reservation_keeps_its_booking_while_it_preempts(make: Make) -> None:
    world = make(a=3)
    world.reserve("urgent", 1, preempts=True)
    world.settle()
    world.reserve("spot", 2, preemptible=True)
    world.settle()
    assert world.job("one", "spot", world.places("spot")[0])
    world.reserve("urgent", 3, preempts=True)
    world.run_due()
    assert (world.places("urgent"), world.condition_tuple("urgent")[1]) == (["a-0", "a-1", "a-2"], "Preempting")
    world.stop("one")
    assert world.condition_tuple("urgent")[1] == "Active"


def test_commit_rejects_a_preemption_that_the_victim_has_not_acknowledged(make: Make) -> None:
    """This guards against a decision made from a stale snapshot."""
    world = make(a=2)
    world.reserve("spot", 2, preemptible=True)
    world.settle()
    world.reserve("urgent", 2, preempts=True)
    take = Decision(ledger_changes=(Preempt(world.ref("spot")),))
    with pytest.raises(InsufficientCapacity, match="reservation/spot has not agreed to be preempted"):
        world.store.write(lambda tx: commit_decision(tx, resources.get(tx, world.ref("urgent")), take))
    assert world.places("spot") == ["a-0", "a-1"]


def test_paused_reservation_is_not_preempted(make: Make) -> None:
    world = make(a=2)
    world.reserve("spot", 2, preemptible=True)
    world.settle()

    def pause(tx) -> None:
        reservation = resources.get(tx, world.ref("spot"))
        resources.replace(tx, reservation, document=reservation.document, annotations={PAUSED: "maintenance"})

    world.store.write(pause)
    world.reserve("urgent", 2, preempts=True)
    world.settle()
    assert (world.places("spot"), world.places("urgent")) == (["a-0", "a-1"], [])


def test_reservations_of_other_projects_are_named_with_their_project(make: Make) -> None:
    world = make(a=2)
    world.reserve("spot", 2, project="lab", preemptible=True)
    world.settle()
    assert world.job("one", "lab/spot", "a-0")
    world.reserve("urgent", 2, preempts=True)
    world.settle()
    assert world.find("urgent").status.victims == ("lab/spot",)
    assert world.find("lab/spot").status.preempted_by == ("default/urgent",)
