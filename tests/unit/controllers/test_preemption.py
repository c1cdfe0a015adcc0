"""Reservations that preempt others: who leaves, when the room changes hands, and what each of them says."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from rmctl.controllers.fleet.changes import Preempt
from rmctl.controllers.placement_settings import Scheduling
from rmctl.controllers.runtime.decision import Decision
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
    made: list[ReservationWorld] = []

    def one(scheduling: Scheduling = Scheduling(), **nodes: int) -> ReservationWorld:  # noqa: B008
        made.append(ReservationWorld(tmp_path / str(len(made)), scheduling, **nodes))
        return made[-1]

    yield one
    for world in made:
        with world.store.read() as tx:
            found = [finding for finding in capacity_audit.audit(tx) if finding.kind in ("ledger", "over")]
        world.close()
        assert found == []


def crowded(make: Make, **scheduling) -> ReservationWorld:
    """One node with two GPUs, both in the preemptible reservation `spot`, and a job on each."""
    world = make(Scheduling(**scheduling), a=2)
    world.reserve("spot", 2, preemptible=True)
    world.settle()
    assert world.job("one", "spot", "a-0")
    assert world.job("two", "spot", "a-1")
    return world


@pytest.mark.parametrize("placer", ["inline", "pool-lease"])
def test_the_room_changes_hands_once_the_last_job_has_stopped(make: Make, placer: str) -> None:
    world = crowded(make, placer=placer)
    world.reserve("urgent", 2, preempts=True)
    world.run_due()
    assert world.leaving() == ["one", "two"]
    stopping = "2 jobs of reservation spot must stop"
    assert world.says("urgent") == ("False", "Preempting", f"takes its place on a soon: {stopping} first")
    assert world.says("urgent", "Booked") == ("False", "Preempting", f"{stopping} on a first")
    said = f"is preempted by reservation urgent and waits for a place: {FULL}"
    assert world.says("spot") == ("False", "NoFit", said)
    assert world.says("spot", "Preempted") == ("True", "StrongerReservation", "by reservation urgent")
    assert "Preempted by reservation urgent" in world.events("spot")
    assert "PlacementDecision booked on a; preempts reservation spot" in world.events("urgent")
    world.stop("one")
    assert world.says("urgent") == (
        "False", "Preempting", "takes its place on a soon: 1 job of reservation spot must stop first",
    )  # fmt: skip
    world.stop("two")
    assert world.says("urgent") == ("True", "Active", "is active on a")
    assert (world.places("urgent"), world.places("spot")) == (["a-0", "a-1"], [])


def test_a_reservation_that_is_not_preemptible_never_leaves(make: Make) -> None:
    world = make(a=2)
    world.reserve("firm", 2)
    world.settle()
    world.reserve("urgent", 2, preempts=True)
    world.settle()
    assert (world.places("firm"), world.says("firm", "Preempted")) == (["a-0", "a-1"], None)
    assert world.says("urgent") == ("False", "NoFit", f"waits for a place: {FULL}")


def test_a_victim_that_stops_being_preemptible_keeps_its_place(make: Make) -> None:
    world = make(a=2)
    world.reserve("spot", 2, preemptible=True)
    world.settle()
    world.reserve("urgent", 2, preempts=True)
    agree(world)
    world.reserve("spot", 2)
    world.settle()
    assert (world.places("spot"), world.places("urgent")) == (["a-0", "a-1"], [])
    assert world.says("spot") == ("True", "Active", "is active on a")


def agree(world: ReservationWorld) -> None:
    """Run passes until the victim has agreed, and no further."""
    while not world.find("spot").status.preempted_by:
        assert world.run_one()
    assert world.places("spot") == ["a-0", "a-1"]


def test_a_victim_keeps_its_place_if_the_stronger_one_goes_away_first(make: Make) -> None:
    world = crowded(make)
    world.reserve("urgent", 2, preempts=True)
    agree(world)
    told = "is active on a until it makes room for reservation urgent"
    assert world.says("spot") == ("True", "Active", told)
    world.delete("urgent")
    world.run_due()
    assert (world.places("spot"), world.leaving()) == (["a-0", "a-1"], [])
    assert (world.says("spot"), world.find("spot").status.preempted_by) == (("True", "Active", "is active on a"), ())


@pytest.mark.parametrize("change", ["deleted", "smaller"])
def test_a_victim_is_booked_anew_if_the_room_is_not_needed_after_all(make: Make, change: str) -> None:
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
    assert (world.says("spot"), world.says("spot", "Preempted")) == (("True", "Active", "is active on a"), None)


def test_a_victim_moves_at_once_if_there_is_another_place(make: Make) -> None:
    world = make(a=2)
    world.reserve("spot", 1, preemptible=True)
    world.settle()
    assert world.job("one", "spot", "a-0")
    world.node("b", 1)
    world.reserve("urgent", 2, preempts=True)
    world.run_due()
    assert (world.places("spot"), world.says("spot")) == (["b-0"], ("True", "Active", "is active on b"))
    assert world.events("spot")[-2:] == ["Preempted by reservation urgent", "PlacementDecision booked on b"]
    assert (world.leaving(), world.says("urgent")[1]) == (["one"], "Preempting")


def test_two_stronger_ones_share_the_room_of_one_victim_and_spare_the_others(make: Make) -> None:
    world = make(a=2, b=2)
    for name in ("old", "spot"):
        world.reserve(name, 2, preemptible=True)
        world.settle()
    devices = world.places("spot")
    for card in devices:
        assert world.job(f"on-{card}", "spot", card)
    for name in ("first", "second"):
        world.reserve(name, 1, preempts=True)
    world.settle()
    assert sorted(world.places("first") + world.places("second")) == devices
    assert len(world.places("old")) == 2
    world.stop(f"on-{world.places('first')[0]}")
    assert [world.says(name)[1] for name in ("first", "second")] == ["Active", "Preempting"]
    world.stop(f"on-{world.places('second')[0]}")
    assert world.says("second")[1] == "Active"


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
    card = world.places("spot")[0]
    assert world.job("one", "spot", card)
    world.reserve("urgent", preempts=True, **strong)
    world.run_due()
    assert (world.says("urgent")[1], world.leaving(), world.places("spot")) == ("Preempting", ["one"], [])
    world.stop("one")
    assert world.says("urgent")[1] == "Active"


def test_a_gang_preempts_as_many_as_it_needs_and_a_preempted_gang_leaves_as_a_whole(make: Make) -> None:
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


def test_a_reservation_for_later_leaves_its_victim_the_time_until_then(make: Make) -> None:
    world = crowded(make)
    start = rfc3339(START + 3600)
    world.reserve("tonight", 2, preempts=True, start=start, durationSeconds=600)
    world.settle()
    assert world.says("tonight")[1] == "NotYet"
    assert (world.places("spot"), world.leaving()) == (["a-0", "a-1"], [])
    then = f"then makes room for reservation tonight; has no other place yet: {FULL}"
    assert world.says("spot") == ("True", "Active", f"is active on a until {start}, {then}")
    assert sorted(one.ends_at for one in world.claims()) == [*[START + 3600] * 3, START + 4200]
    world.settle(3600)
    assert world.leaving() == ["one", "two"]
    assert world.places("spot") == []
    world.stop("one", "two")
    world.settle(600)
    assert (world.says("tonight")[1], world.places("spot")) == ("Expired", ["a-0", "a-1"])


def test_a_victim_gets_its_whole_time_back_if_the_later_one_is_deleted(make: Make) -> None:
    world = crowded(make)
    world.reserve("tonight", 2, preempts=True, start=rfc3339(START + 3600), durationSeconds=600)
    world.settle()
    world.delete("tonight")
    world.settle()
    assert world.says("spot") == ("True", "Active", "is active on a")
    assert [one.ends_at for one in world.claims()] == [None, None, None], "its jobs stay, too"


def test_a_reservation_that_grows_preempts_and_keeps_its_place_meanwhile(make: Make) -> None:
    world = make(a=3)
    world.reserve("urgent", 1, preempts=True)
    world.settle()
    world.reserve("spot", 2, preemptible=True)
    world.settle()
    assert world.job("one", "spot", world.places("spot")[0])
    world.reserve("urgent", 3, preempts=True)
    world.run_due()
    assert (world.places("urgent"), world.says("urgent")[1]) == (["a-0", "a-1", "a-2"], "Preempting")
    world.stop("one")
    assert world.says("urgent")[1] == "Active"


def test_nobody_is_preempted_without_having_agreed(make: Make) -> None:
    """Whatever a pass has decided from an older snapshot."""
    world = make(a=2)
    world.reserve("spot", 2, preemptible=True)
    world.settle()
    world.reserve("urgent", 2, preempts=True)
    take = Decision(claims=(Preempt(world.ref("spot")),))
    with pytest.raises(InsufficientCapacity, match="reservation/spot keeps its place"):
        world.store.write(lambda tx: commit_decision(tx, resources.get(tx, world.ref("urgent")), take))
    assert world.places("spot") == ["a-0", "a-1"]


def test_a_paused_reservation_is_left_alone(make: Make) -> None:
    world = make(a=2)
    world.reserve("spot", 2, preemptible=True)
    world.settle()

    def pause(tx) -> None:
        found = resources.get(tx, world.ref("spot"))
        resources.replace(tx, found, document=found.document, annotations={PAUSED: "maintenance"})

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
