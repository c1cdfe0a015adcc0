"""Members reserve GPUs for themselves, and the queue fills the gaps around their bookings and around maintenance."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.bookings import list_bookings
from rmctl.api.http.problems import Problem
from rmctl.controllers.fleet import drains
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.resources.devices import FOREIGN_USE
from rmctl.resources.instants import rfc3339
from rmctl.store import resources
from rmctl.store.auth import api_tokens
from rmctl.store.capacity import capacity_audit
from rmctl.store.pauses import PAUSED
from tests.support.array_fleet import array_fleet
from tests.support.cloud_stage import Clouds
from tests.support.failover_bundle import first_alert
from tests.support.member_bookings import ADMIN, ANA, HOUR, LIMITS, SPOT, R, apply, book, edit, jobs_on, later
from tests.support.queue_stage import QueueStage, a_gpu_bundle, ready


@pytest.fixture
def stage(tmp_path: Path, clouds: Clouds) -> Iterator[QueueStage]:
    """One node with four GPUs, which is also each member's limit."""
    with array_fleet(tmp_path, clouds) as fleet:
        fleet.hold_tasks()
        projects = {"*": {"limits": {"gpu": 4}}, "default": {"limits": {"gpu": 99}}}
        stage = QueueStage(fleet, {"backfill": True, "projects": projects, "memberReservations": LIMITS}, nodes=0)
        stage.join("n1", runs_owners=True)
        yield stage
        with fleet.store.read() as tx:
            assert [finding for finding in capacity_audit.audit(tx) if finding.node in fleet.agents] == []


def booked(stage: QueueStage, name: str = R) -> list[str]:
    return [held.node for held in stage.get("reservation", name).status.allocations]


def message(stage: QueueStage, name: str = R) -> str:
    return ready(stage.get("reservation", name))[1]


@pytest.mark.parametrize("shape", [{}, {"gang": True}, {"tasks": 9}], ids=["plain", "gang", "array"])
def test_a_members_jobs_fill_the_reservation_and_nobody_elses_do(stage: QueueStage, shape: dict[str, Any]) -> None:
    book(stage)
    book(stage, name="user--ana/next", start=later(stage, 2 * HOUR))
    stage.submit("user--ben/b", 1)
    stage.submit("user--ana/a", 1, count=4, seconds=9 * HOUR, **shape)
    assert jobs_on(stage, "user--ana") == 4
    assert stage.states("user--ben/b") == ["Queued"]


def test_a_reservation_includes_its_gpus_share_of_the_node(stage: QueueStage) -> None:
    book(stage, 2)
    (held,) = stage.get("reservation", R).status.allocations
    assert (held.amounts.vcpu_milli, held.amounts.cores, held.amounts.memory_mib) == (16_000, 16, 32_768)
    stage.submit("user--ben/b", 0, requirements={"requiredCapacity": 20})
    stage.submit("user--ana/a", 2, seconds=60, requirements={"requiredCapacity": 20})
    assert stage.states("user--ben/b", "user--ana/a") == ["Queued", "n1"]


@pytest.mark.parametrize(
    ("spec", "refusal"),
    [
        ({"gpus": 1, "durationSeconds": 9 * HOUR}, "maxDurationSeconds allows 8h"),
        ({"durationSeconds": None}, "without an end"),
        ({"start": "2100-01-01T00:00:00Z"}, "horizonSeconds"),
        ({"durationSeconds": 5 * HOUR}, "24 GPU-hours"),
        ({"gang": {"size": 5}}, "24 GPU-hours"),
        ({"gpus": 1, "amounts": {"vcpuMilli": 9000}}, "share, which is the default, is 8"),
        ({"gpus": 2, "amounts": {"memoryMiB": 65_536}}, "share, which is the default, is 32768"),
        ({"wholeNode": True}, "spec.wholeNode"),
        ({"preempts": True}, "preempts"),
        ({"sharedWith": ["default"]}, "no member's"),
    ],
)
def test_a_member_books_only_within_the_pools_limits(stage: QueueStage, spec: dict[str, Any], refusal: str) -> None:
    book(stage, name="user--ana/first")
    with pytest.raises(Problem, match=refusal):
        book(stage, **spec)


def test_only_an_operator_books_for_a_member_until_the_pool_allows_it(stage: QueueStage) -> None:
    edit(stage, stage.fleet.get("pool/local"), queue={})
    with pytest.raises(Problem, match=r"queue\.memberReservations"):
        book(stage)
    book(stage, caller=ADMIN)
    book(stage, durationSeconds=600, sharedWith=["user--ben"])
    stage.submit("user--ben/b", 4)
    assert stage.states("user--ben/b") == ["n1"]


def test_a_booking_for_an_unknown_member_is_accepted_with_a_warning(stage: QueueStage) -> None:
    stage.fleet.write(lambda tx: api_tokens.issue(tx, "token", "login", "ben", "member"))
    warning = 'project "user--bne" belongs to no member who has logged in; check the spelling of the account'
    assert book(stage, 1, sharedWith=["user--ben", "user--bne"]) == warning
    assert book(stage, 1, sharedWith=["user--ben", "user--bne"], durationSeconds=60) == ""
    assert book(stage, 1, "user--bne/r", ADMIN, start=later(stage, HOUR), sharedWith=["default"]) == warning


def test_neither_bookings_nor_sharing_exceed_a_project_limit(stage: QueueStage) -> None:
    stage.join("n2", runs_owners=True)
    stage.join("n3", runs_owners=True)
    stage.submit("user--ben/own", 4)
    book(stage, sharedWith=["user--ben"])
    assert "cannot combine two" in book(stage, 1, "user--ana/more")
    stage.submit("user--ben/guest", 1)
    assert booked(stage, "user--ana/more") == []
    assert stage.states("user--ben/guest") == ["Queued"]
    assert message(stage).endswith("is waiting: it would exceed its project's gpu limit")


def test_shortening_a_shared_reservation_spares_a_job_that_did_not_need_it(stage: QueueStage) -> None:
    book(stage, sharedWith=["user--ben"])
    stage.submit("user--ben/b", 4, seconds=600)
    stage.submit("rival", 4)
    book(stage, sharedWith=["user--ben"], durationSeconds=10)
    stage.fleet.advance(20, step=5)
    assert stage.states("user--ben/b", "rival") == ["n1", "Queued"]


@pytest.mark.parametrize("occupant", ["job", "reservation", "spot"])
def test_a_members_booking_displaces_only_preemptible_jobs(stage: QueueStage, occupant: str) -> None:
    if occupant == "reservation":
        stage.reserve("other", 4, preemptible=True)
    else:
        stage.submit("other", 4, **(SPOT if occupant == "spot" else {}))
    book(stage)
    assert booked(stage) == (["n1"] if occupant == "spot" else [])


@pytest.mark.parametrize("shape", [{}, {"tasks": 9}], ids=["plain", "array"])
@pytest.mark.parametrize("delay", [0, 60])
def test_borrowers_leave_as_the_holders_jobs_arrive(stage: QueueStage, delay: int, shape: dict[str, Any]) -> None:
    book(stage, start=later(stage, delay))
    stage.submit("user--ben/spot", 1, count=4, **SPOT, **shape)
    before = set(stage.fleet.manager.fleet.view.node("n1").claims)
    stage.fleet.advance(70, step=5)
    assert jobs_on(stage, "user--ben") == 4
    assert set(stage.fleet.manager.fleet.view.node("n1").claims) == before
    stage.submit("user--ana/a", 3, priority=-500)
    assert stage.states("user--ana/a") == ["n1"]
    assert jobs_on(stage, "user--ben") == 1
    stage.finish("user--ana/a")
    stage.fleet.advance(2)
    assert jobs_on(stage, "user--ben") == 4


@pytest.mark.parametrize(
    "shape",
    [{"count": 4}, {"count": 6}, {"count": 4, "gang": True}, {"count": 4, "tasks": 9}],
    ids=["plain", "backlog", "gang", "array"],
)
@pytest.mark.parametrize("gpus", [2, 4])
def test_running_jobs_become_borrowers_of_an_idle_booking(stage: QueueStage, gpus: int, shape: dict[str, Any]) -> None:
    stage.submit("spot", 1, **SPOT, **shape)
    before = set(stage.fleet.manager.fleet.view.node("n1").claims)
    book(stage, gpus)
    assert stage.get("reservation", R).status.phase == "active"
    stage.fleet.advance(40, step=10)
    assert before < set(stage.fleet.manager.fleet.view.node("n1").claims)
    stage.submit("user--ana/a", 1, priority=-500)
    assert stage.states("user--ana/a") == ["n1"]
    assert jobs_on(stage, "default") == (0 if "gang" in shape else 3)


def test_a_booking_lends_nothing_back_that_a_queued_job_needs(stage: QueueStage) -> None:
    stage.submit("spot", 4, **SPOT)
    stage.submit("user--ana/a", 4, priority=-500)
    book(stage)
    assert stage.states("user--ana/a", "spot") == ["n1", "Queued"]


@pytest.mark.parametrize("count", [4, 6], ids=["plain", "backlog"])
def test_a_new_booking_stops_only_as_many_jobs_as_its_queued_job_needs(stage: QueueStage, count: int) -> None:
    stage.submit("spot", 1, count=count, **SPOT)
    stage.submit("user--ana/a", 1, priority=-500)
    before = set(stage.fleet.manager.fleet.view.node("n1").claims)
    book(stage)
    assert stage.states("user--ana/a") == ["n1"]
    assert len(before - set(stage.fleet.manager.fleet.view.node("n1").claims)) == 1


def test_a_borrower_outlives_the_reservation(stage: QueueStage) -> None:
    book(stage, durationSeconds=60)
    stage.submit("spot", 4, stopGraceSeconds=20, **SPOT)
    stage.fleet.advance(120, step=5)
    assert stage.states("spot") == ["n1"]
    assert stage.job("spot").status.attempt == 1


def test_a_paused_borrower_is_named(stage: QueueStage) -> None:
    stage.reserve("r", 4, start=later(stage, 60))
    stage.submit("spot", 4, **SPOT)
    job = stage.job("spot")
    stage.fleet.write(lambda tx: resources.replace(tx, job, annotations={PAUSED: "true"}))
    stage.fleet.advance(70, step=10)
    assert "spot/primary/j on n1 is paused" in message(stage, "r")


@pytest.mark.parametrize(("job", "name"), [("user--ana/a", "r"), ("user--ben/b", R)])
def test_a_job_waits_for_the_reservation_that_it_names(stage: QueueStage, job: str, name: str) -> None:
    book(stage, start=later(stage, 60), sharedWith=["user--ben"])
    stage.submit("spot", 4, **SPOT)
    stage.submit(job, 1, reservation=name)
    stage.fleet.advance(56, step=4)
    assert stage.states(job, "spot") == ["WaitingForReservation", "Queued"]
    stage.fleet.advance(5)
    assert stage.job(job).status.reservation.name == "r"


def test_a_reservation_ignores_a_job_that_names_another_while_that_one_exists(stage: QueueStage) -> None:
    book(stage, 3)
    book(stage, 1, "user--ana/other")
    stage.submit("user--ana/first", 1, reservation="other")
    stage.submit("spot", 3, **SPOT)
    stage.submit("user--ana/a", 3, reservation="other", priority=-500)
    assert "is waiting" in message(stage, "user--ana/other")
    assert "is waiting" not in message(stage)
    other = stage.get("reservation", "user--ana/other")
    stage.fleet.write(lambda tx: resources.request_deletion(tx, other))
    stage.fleet.advance(20, step=10)
    assert stage.states("user--ana/a") == ["n1"]


def test_mistakes_are_named_when_they_are_submitted(stage: QueueStage) -> None:
    devices = [{"class": "gpu", "count": 1, "selector": "gpumodel != A100"}]
    assert 'the key "gpumodel", so the selector excludes nothing' in book(stage, devices=devices)
    assert '"ana" names no bundle' in book(stage, 1, "default/r", ADMIN, holder="ana")
    assert "reservation/r ends at" in apply(stage, "bundle", "user--ana/a", a_gpu_bundle(seconds=2 * HOUR), ANA)
    with pytest.raises(Problem, match="it can use r"):
        apply(stage, "bundle", "user--ana/b", a_gpu_bundle(reservation="typo"), ANA)


@pytest.mark.parametrize("holder", [{"holder": "fit"}, {"forProject": True}])
def test_a_job_that_did_not_need_its_reservation_outlives_it(stage: QueueStage, holder: dict[str, Any]) -> None:
    stage.reserve("r", 4, durationSeconds=40, **holder)
    stage.submit("fit", 4, seconds=2 * HOUR)
    stage.submit("user--ben/rival", 1, seconds=HOUR)
    assert stage.job("fit").cut_short_at is None
    stage.fleet.advance(60, step=10)
    assert stage.states("fit", "user--ben/rival") == ["n1", "Queued"]


def test_a_job_that_is_cut_short_knows_its_deadline_and_is_warned_once(stage: QueueStage) -> None:
    def commands() -> list[tuple[str, object]]:
        with stage.fleet.store.read() as tx:
            records = FleetReader(tx, stage.fleet.manager.fleet, 0.0).effects(stage.job("fit").uid)
        return sorted((each.kind, each.request.get("signal") or each.request.get("warnSeconds")) for each in records)

    stage.reserve("r", 4, durationSeconds=40, holder="fit")
    stage.submit("rival", 1, seconds=HOUR)
    stage.submit("fit", 4, seconds=2 * HOUR, warning={"signal": "USR1", "seconds": 10})
    assert stage.job("fit").cut_short_at == stage.get("reservation", "r").status.end
    stage.fleet.advance(28, step=4)
    assert commands() == [("StartJob", None)]
    stage.fleet.advance(4)
    assert commands() == [("SignalJob", "USR1"), ("StartJob", None)]
    stage.fleet.advance(12, step=4)
    assert [warning for kind, warning in commands() if kind == "StopJob" and warning is not None] == []
    assert stage.states("rival") == ["n1"]


@pytest.mark.parametrize("fits_elsewhere", [True, False])
def test_an_extension_moves_a_later_booking_but_never_leaves_its_job(stage: QueueStage, fits_elsewhere: bool) -> None:
    book(stage)
    stage.reserve("next", 4, start=later(stage, HOUR + 600), durationSeconds=9 * HOUR)
    stage.submit("user--ana/a", 4, seconds=9 * HOUR)
    stage.join("n2", runs_owners=True)
    if not fits_elsewhere:
        stage.reserve("last", 4, start=later(stage, 5 * HOUR))
    before = stage.get("reservation", "next").status
    book(stage, durationSeconds=3 * HOUR)
    after = stage.get("reservation", "next").status
    assert booked(stage) == ["n1"]
    assert booked(stage, "next") == ["n2" if fits_elsewhere else "n1"]
    assert (after.start, after.end) == (before.start, before.end)
    if fits_elsewhere:
        assert stage.job("user--ana/a").cut_short_at is None
    else:
        assert f"a reservation in another project is booked on n1 from {rfc3339(before.start)}" in message(stage)


def test_an_extension_keeps_the_gpus_that_its_job_is_using(stage: QueueStage) -> None:
    book(stage, 2)
    stage.reserve("next", 2, start=later(stage, HOUR + 600), durationSeconds=HOUR)
    stage.submit("user--ana/a", 2, seconds=9 * HOUR)
    before = stage.get("reservation", R).status
    book(stage, 2, durationSeconds=3 * HOUR)
    after = stage.get("reservation", R).status
    assert (after.allocations, after.end) == (before.allocations, before.end + 2 * HOUR)


@pytest.mark.parametrize("closure", ["cordon", "maintenance"])
def test_a_booking_leaves_a_node_that_will_be_closed(stage: QueueStage, closure: str) -> None:
    book(stage, start=later(stage, HOUR))
    if closure == "cordon":
        edit(stage, stage.fleet.get("node/n1"), cordoned=True)
    else:
        stage.fleet.write(lambda tx: drains.request(tx, "n1", {"startAt": later(stage, HOUR + 60)}))
    assert "it moves as soon as other capacity fits" in message(stage)
    stage.join("n2", runs_owners=True)
    stage.fleet.advance(40, step=10)
    assert booked(stage) == ["n2"]


def test_whoever_a_booking_blocks_learns_when_it_is(stage: QueueStage) -> None:
    start = later(stage, HOUR + 30)
    end = later(stage, 2 * HOUR)
    stage.reserve("secret", 4, start=start, end=end)
    stage.submit("user--ben/b", 1, runToCompletion=True)
    assert f"n1 is reserved from {start}" in ready(stage.job("user--ben/b"))[1]
    assert "its time limit was 59m or less" in str(stage.fleet.why_of(stage.job("user--ben/b")))
    stage.delete("user--ben/b")
    book(stage, start=start)
    assert message(stage).endswith(f"the next free window starts at {end}")
    with stage.fleet.store.read() as tx:
        (row,) = list_bookings(tx, ANA)
    assert (row["project"], row["name"], row["node"], row["gpus"]) == ("", "", "n1", 4)


def test_a_scheduled_drain_admits_what_ends_in_time_and_then_begins(stage: QueueStage) -> None:
    start = later(stage, 100)
    stage.fleet.write(lambda tx: drains.request(tx, "n1", {"startAt": start}))
    stage.submit("long", seconds=200)
    stage.submit("short", seconds=50)
    stage.submit("service", restartOn="always")
    book(stage, 1)
    assert stage.states("long", "short", "service") == ["Queued", "n1", "n1"]
    assert f"n1 is scheduled for maintenance from {start}" in ready(stage.job("long"))[1]
    assert booked(stage) == []
    stage.finish("short")
    stage.join("n2", runs_owners=True)
    stage.fleet.advance(90, step=10)
    assert stage.states("service") == ["n1"]
    stage.fleet.advance(20, step=2)
    assert stage.states("service") == ["n2"]
    assert stage.fleet.get("drain/n1").status.phase == "done"


def test_maintenance_stays_in_the_calendar_until_the_node_is_uncordoned(stage: QueueStage) -> None:
    def calendar() -> list[tuple[str, str, float | None]]:
        with stage.fleet.store.read() as tx:
            return [(row["kind"], row["node"], row["start"]) for row in list_bookings(tx, ANA)]

    start = int(stage.fleet.clock.time) + 10
    stage.fleet.write(lambda tx: drains.request(tx, "n1", {"startAt": rfc3339(start)}))
    stage.fleet.advance(20, step=5)
    assert calendar() == [("drain", "n1", pytest.approx(start, abs=5))]
    stage.fleet.write(lambda tx: drains.reopen(tx, "n1", ""))
    edit(stage, stage.fleet.get("node/n1"), cordoned=False)  # an uncordon also writes the node
    assert calendar() == []


@pytest.mark.parametrize("how", ["uncordon", "delete"])
def test_calling_off_a_scheduled_drain_admits_long_jobs_again(stage: QueueStage, how: str) -> None:
    stage.fleet.write(lambda tx: drains.request(tx, "n1", {"startAt": later(stage, 100)}))
    stage.submit("long", seconds=200)
    drain = stage.fleet.get("drain/n1")
    stage.fleet.write(
        lambda tx: drains.reopen(tx, "n1", "") if how == "uncordon" else resources.request_deletion(tx, drain)
    )
    assert stage.states("long") == ["n1"]


def change_first_gpu(stage: QueueStage, **fields: Any) -> None:
    agent = stage.fleet.agents["n1"]
    first, *others = agent.inventory.devices
    agent.inventory = replace(agent.inventory, devices=(replace(first, **fields), *others))
    stage.fleet._connect(agent)
    stage.fleet.advance(1)


def test_a_gpu_in_foreign_use_comes_last_and_its_job_is_warned(stage: QueueStage) -> None:
    change_first_gpu(stage, attributes={FOREIGN_USE: "true"})
    book(stage, 1)
    stage.submit("early", 2)
    stage.submit("late", 1)
    assert stage.job("early").status.gpu_problem is None
    assert ready(stage.job("late"))[1] == "is running on n1; a foreign process is filling its GPU n1-0"


def test_a_failed_gpu_alerts_by_default_and_its_job_names_it(stage: QueueStage) -> None:
    stage.submit("fit", 4)
    change_first_gpu(stage, healthy=False)
    assert first_alert(stage.fleet, "node/n1") == ("GpuFailed", 10)
    assert ready(stage.job("fit"))[1] == "is running on n1; its GPU n1-0 is out of service"
