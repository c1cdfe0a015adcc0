"""The reservation controller: lifecycle phases, gangs, whole nodes and preemption."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from rmctl.controllers.fleet.changes import Release, Reserve
from rmctl.controllers.kinds.reservation.controller import ReservationController
from rmctl.controllers.kinds.reservation.preemption import NOTHING_OCCUPIED, Occupied, Preemptible
from rmctl.controllers.kinds.reservation.view import ReservationView
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.placement import FleetView
from rmctl.resources import conditions
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.pool import Pool, PoolSpec, PoolStatus
from rmctl.resources.kinds.reservation import Reservation, ReservationSpec, ReservationStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from tests.support.builders import a_pool
from tests.support.placement_gpus import a_gpu_node
from tests.support.placement_worlds import a_claim
from tests.support.reservation_builders import a_node, a_reservation

NOW = 1_000_000.0


@dataclass
class Stage:
    reservation: Reservation = field(default_factory=a_reservation)
    fleet: FleetView = field(default_factory=FleetView)
    allocations: dict[str, Allocation] = field(default_factory=dict)
    occupied: Occupied = NOTHING_OCCUPIED
    lost: tuple[str, ...] = ()
    holder_jobs: tuple[Ref, ...] = ()
    pool: bool = True
    archived: bool = False
    scheduling: Scheduling = DEFAULT_SCHEDULING
    now: float = NOW

    def run(self) -> Decision:
        pool = Pool(Ref("pool", "local"), "p", 1, 1, PoolSpec.model_validate(a_pool()), PoolStatus())
        view = ReservationView(
            replace(pool, deletion_timestamp=NOW if self.archived else None) if self.pool else None,
            tuple(self.allocations[name] for name in sorted(self.allocations)),
            self.fleet,
            occupied=self.occupied,
            scheduling=self.scheduling,
            lost=self.lost,
            jobs=self.holder_jobs,
        )
        decision = ReservationController().decide(self.reservation, view, Facts(now=self.now))
        assert ReservationController().decide(self.reservation, view, Facts(now=self.now)) == decision
        for change in decision.ledger_changes:
            match change:
                case Reserve(allocation=allocation):
                    self.allocations[allocation.id] = allocation
                    self.fleet.put_claim(claim_of(allocation))
                case Release(allocation_id=name):
                    self.allocations.pop(name, None)
                    self.fleet.drop_claim(name)
        status = decision.status
        assert isinstance(status, ReservationStatus)
        finalizers = self.reservation.finalizers if decision.finalizers is None else decision.finalizers
        self.reservation = replace(self.reservation, status=status, finalizers=finalizers)
        return decision

    def condition_tuple(self, type_: str = "Ready") -> tuple[str, str, str] | None:
        condition = conditions.find(self.reservation.status.conditions, type_)
        return None if condition is None else (condition.status, condition.reason, condition.message)

    @property
    def status(self) -> ReservationStatus:
        return self.reservation.status


def stage(*nodes, **spec: Any) -> Stage:
    env = Stage(a_reservation(**spec))
    for node in nodes or (a_node("a"),):
        env.fleet.put_node(node)
    return env


def test_reservation_without_a_start_is_active_immediately() -> None:
    env = stage(durationSeconds=3600)
    decision = env.run()
    assert env.condition_tuple() == ("True", "Active", f"is active on a until {rfc3339(NOW + 3600)}")
    assert env.condition_tuple("Booked") == ("True", "Guaranteed", "a")
    (held,) = env.status.allocations
    assert (held.node, len(held.devices), env.status.phase) == ("a", 8, "active")
    assert (decision.requeue_after, env.reservation.finalizers) == (3600, ("rmctl/bookings",))
    assert env.run().ledger_changes == ()


def test_future_reservation_is_booked_now_and_activates_at_its_start() -> None:
    env = stage(start=rfc3339(NOW + 100), durationSeconds=50)
    env.run()
    message = f"is booked on a from {rfc3339(NOW + 100)} until {rfc3339(NOW + 150)}"
    assert (env.status.phase, env.condition_tuple()) == ("booked", ("False", "NotYet", message))
    env.now = NOW + 100
    env.run()
    assert (env.status.phase, env.status.start, env.status.end) == ("active", NOW + 100, NOW + 150)


def test_expiry_releases_all_allocations() -> None:
    env = stage(durationSeconds=10)
    env.run()
    env.now = NOW + 10
    env.run()
    assert (env.allocations, env.status.phase, env.condition_tuple()) == (
        {},
        "expired",
        ("True", "Expired", "has ended"),
    )
    assert env.reservation.finalizers == ()
    assert env.run().ledger_changes == ()


@pytest.mark.req("P135", "P133")
def test_unschedulable_reservation_reports_the_placers_message() -> None:
    env = stage(a_node("a", count=4))
    decision = env.run()
    sentence = "no node fits: 1 node has 4 gpu free, 8 needed"
    assert env.condition_tuple("Unschedulable") == ("True", "NoFit", sentence)
    assert env.condition_tuple() == ("False", "NoFit", f"is waiting for capacity: {sentence}")
    assert [event.type for event in decision.events] == ["PlacementFailed"]
    assert env.run().events == ()


def test_reservation_that_was_never_booked_also_expires() -> None:
    env = stage(a_node("a", count=4), end=rfc3339(NOW + 20))
    env.run()
    env.now = NOW + 20
    env.run()
    env.run()
    assert env.condition_tuple() == ("False", "Expired", "expired before capacity became available")


def test_archived_pool_keeps_existing_bookings_and_accepts_no_new_ones() -> None:
    env = stage()
    env.archived = True
    env.run()
    assert env.condition_tuple("Unschedulable") == ("True", "NoFit", "the pool is archived")
    booked = stage()
    booked.run()
    booked.archived = True
    booked.run()
    assert (booked.status.phase, len(booked.allocations)) == ("active", 1)


def test_reservation_with_a_missing_pool_is_unschedulable() -> None:
    env = stage()
    env.pool = False
    env.run()
    assert env.condition_tuple("Unschedulable") == (
        "True",
        "NoPool",
        "pool local does not exist; create it, or specify a different pool in the reservation",
    )


@pytest.mark.req("P65")
def test_adjacent_windows_can_book_the_same_gpus() -> None:
    env = stage(start=rfc3339(NOW + 100), durationSeconds=100)
    devices = tuple((f"gpu-{n:02}", 1000) for n in range(8))
    env.fleet.put_claim(a_claim("a", devices=devices, start=NOW, end=NOW + 100))
    env.run()
    assert env.status.phase == "booked"
    late = stage(start=rfc3339(NOW + 99), durationSeconds=100)
    late.fleet.put_claim(a_claim("a", devices=devices, start=NOW, end=NOW + 100))
    late.run()
    assert late.status.phase == "pending"


@pytest.mark.req("P58", "P62")
def test_host_binding_requires_the_device_limits_capability() -> None:
    env = stage(a_gpu_node("a"))
    env.fleet.put_node(replace(a_gpu_node("a"), pool="local"))
    env.run()
    assert env.condition_tuple("Unschedulable") == (
        "True",
        "NoFit",
        "no node fits: 1 node lacks capability devices.limits",
    )


@pytest.mark.req("P59", "P61")
def test_kubernetes_binding_requires_the_kubernetes_capability() -> None:
    env = stage(binding="kubernetes")
    env.run()
    assert "lacks capability binding.kubernetes" in str(env.condition_tuple("Unschedulable"))
    able = stage(a_node("a", labels={"rmctl/cap.binding.kubernetes": "1"}), binding="kubernetes")
    able.run()
    assert able.status.phase == "active"


@pytest.mark.req("P60", "P31", "P32", "P33")
def test_node_binding_takes_the_whole_node_even_if_it_is_cordoned() -> None:
    cordoned = replace(a_gpu_node("a", no_schedule=("cordoned",)), pool="local")
    env = stage(cordoned, binding="node", devices=[])
    decision = env.run()
    (claim,) = (change.allocation for change in decision.ledger_changes if isinstance(change, Reserve))
    assert (claim.lease, claim.exclusive, claim.capacity_milli, len(claim.devices)) == (True, True, 64_000, 8)


@pytest.mark.req("P31")
def test_lease_respects_dedication_to_another_tenant() -> None:
    node = replace(a_gpu_node("a", no_schedule=("cordoned", "dedicated=acme")), pool="local")
    env = stage(node, wholeNode=True, tenant="zen")
    env.run()
    assert "1 node is dedicated to tenant acme" in str(env.condition_tuple("Unschedulable"))
    mine = stage(node, wholeNode=True, tenant="acme")
    mine.run()
    assert mine.status.phase == "active"


def test_a_lease_needs_an_empty_node() -> None:
    env = stage(wholeNode=True)
    env.fleet.put_claim(a_claim("a"))
    env.run()
    assert "is in use by other jobs, but exclusive use is required" in str(env.condition_tuple("Unschedulable"))


def test_a_gang_is_booked_whole_or_not_at_all() -> None:
    env = stage(a_node("a"), a_node("b"), gang={"size": 3})
    env.run()
    assert (env.allocations, env.status.phase) == ({}, "pending")
    env.fleet.put_node(a_node("c"))
    env.run()
    assert sorted(held.node for held in env.status.allocations) == ["a", "b", "c"]


def test_changed_reservation_keeps_its_booking_until_the_new_spec_fits() -> None:
    env = stage(a_node("a"), a_node("b", count=4))
    env.run()
    more = a_reservation(devices=[{"class": "gpu", "count": 9}])
    env.reservation = replace(env.reservation, spec=more.spec, generation=2)
    env.run()
    assert (env.condition_tuple("Booked"), len(env.allocations)) == (
        ("True", "Guaranteed", "a"),
        1,
    )
    less = a_reservation(devices=[{"class": "gpu", "count": 2}])
    env.reservation = replace(env.reservation, spec=less.spec, generation=3)
    env.run()
    assert list(env.allocations) == ["r.3.0"]
    assert len(env.status.allocations[0].devices) == 2


def test_deletion_releases_all_allocations() -> None:
    env = stage()
    env.run()
    env.reservation = replace(env.reservation, deletion_timestamp=NOW)
    assert env.run().finalizers == ()
    assert env.allocations == {}


@pytest.mark.req("P143")
def test_victims_are_enqueued_and_keep_their_bookings_until_they_acknowledge() -> None:
    env = stage(a_node("a"), a_node("b"), preempts=True)
    others = []
    for node, indexes in (("a", (0,)), ("b", (0, 1))):
        env.fleet.put_claim(
            a_claim(node, allocation=f"spot-{node}", devices=tuple((f"gpu-0{n}", 1000) for n in indexes))
        )
        others.append(Preemptible(f"u-{node}", Ref("reservation", f"cheap-{node}", "default"), (f"spot-{node}",)))
    env.occupied = Occupied(tuple(others))
    decision = env.run()
    assert (env.status.victims, env.status.starts_at) == (("cheap-b",), NOW)
    assert decision.enqueue == (Ref("reservation", "cheap-b", "default"),)
    sentence = "no node fits: 1 node has 6 gpu free, 8 needed; 1 node has 7 gpu free, 8 needed"
    assert env.condition_tuple() == (
        "False",
        "NoFit",
        f"is waiting for capacity: {sentence}; preempting reservation cheap-b",
    )
    assert set(env.allocations) == set()
    assert env.fleet.claim("spot-b") is not None


WEB = Ref("job", "ch.primary.web", "default")


def test_holders_jobs_are_enqueued_on_booking_activation_and_rebooking() -> None:
    env = stage(start=rfc3339(NOW + 100), durationSeconds=50, holder="ch")
    env.holder_jobs = (WEB,)
    assert [env.run().enqueue, env.run().enqueue] == [(WEB,), ()]
    env.now = NOW + 100
    assert [env.run().enqueue, env.run().enqueue] == [(WEB,), ()]
    env.reservation = changed_to(env.reservation, durationSeconds=80)
    assert env.run().enqueue == (WEB,)
    assert [claim.holder for claim in env.allocations.values()] == ["default/ch"]


def changed_to(reservation: Reservation, **spec: Any) -> Reservation:
    document = {**reservation.document, **spec}
    return replace(reservation, generation=2, spec=ReservationSpec.model_validate(document), document=document)


def test_reservation_in_use_can_be_extended() -> None:
    env = stage(durationSeconds=50, holder="ch")
    env.run()
    (own,) = env.allocations.values()
    user = replace(own, id="u-1.1.1", uid="u-1", owner=WEB, inside="r", holder=None)
    env.fleet.put_claim(claim_of(user))
    env.reservation = changed_to(env.reservation, durationSeconds=500)
    env.run()
    assert (env.status.phase, env.status.end, env.condition_tuple("Booked")) == (
        "active",
        NOW + 500,
        ("True", "Guaranteed", "a"),
    )


@pytest.mark.req("P34", "P18")
def test_removed_leased_node_is_replaced_by_any_node_not_dedicated_to_another_tenant() -> None:
    env = stage(a_node("a"), wholeNode=True)
    env.run()
    env.fleet.remove_node("a")
    env.fleet.put_node(a_node("b", no_schedule=("dedicated=zen",)))
    env.run()
    assert env.condition_tuple("Booked") == ("False", "NoFit", "no node fits: 1 node is dedicated to tenant zen")
    assert (env.status.phase, [held.node for held in env.status.allocations]) == ("active", ["a"])
    env.fleet.put_node(a_node("c", no_schedule=("unreachable", "cordoned")))
    env.run()
    assert env.condition_tuple("Booked") == ("True", "Guaranteed", "c")
    assert [claim.node for claim in env.allocations.values()] == ["c"]


def test_reservation_with_an_unhealthy_device_is_rebooked_when_devices_are_available() -> None:
    env = stage(devices=[{"class": "gpu", "count": 4}])
    env.run()
    env.fleet.put_node(a_node("a", count=3))
    assert env.run().ledger_changes == ()
    assert (env.status.phase, env.condition_tuple("Booked")) == (
        "active", ("False", "NoFit", "no node fits: 1 node has 3 gpu free, 4 needed"),
    )  # fmt: skip
    env.fleet.put_node(a_node("b", count=4))
    env.run()
    assert (env.condition_tuple("Booked"), env.status.allocations[0].node) == (("True", "Guaranteed", "b"), "b")


def test_rebooking_keeps_the_original_start_time() -> None:
    env = stage(durationSeconds=100, devices=[{"class": "gpu", "count": 4}])
    env.run()
    env.now = NOW + 40
    env.reservation = changed_to(env.reservation, holder="ch")
    env.run()
    assert (env.status.start, env.status.end) == (NOW, NOW + 100)
    env.fleet.put_node(a_node("a", count=3))
    env.now = NOW + 50
    env.run()
    assert env.condition_tuple("Booked") == ("False", "NoFit", "no node fits: 1 node has 3 gpu free, 4 needed")
    env.fleet.put_node(a_node("b"))
    env.now = NOW + 60
    env.run()
    assert (env.condition_tuple("Booked"), env.status.start, env.status.end) == (
        ("True", "Guaranteed", "b"),
        NOW,
        NOW + 100,
    )
    env.reservation = replace(changed_to(env.reservation, durationSeconds=30), generation=3)
    env.run()
    assert env.condition_tuple() == ("True", "Expired", "has ended")


def test_changed_reservation_stays_on_its_node_if_it_still_fits() -> None:
    env = stage(a_node("b"), devices=[{"class": "gpu", "count": 4}])
    env.run()
    env.fleet.put_node(a_node("a"))
    env.fleet.put_claim(a_claim("else", "a", devices=(("gpu-00", 1000), ("gpu-01", 1000))))
    env.reservation = changed_to(env.reservation, durationSeconds=500)
    env.run()
    assert [held.node for held in env.status.allocations] == ["b"]
    env.reservation = replace(changed_to(env.reservation, devices=[{"class": "gpu", "count": 5}]), generation=3)
    env.run()
    assert [(held.node, len(held.devices)) for held in env.status.allocations] == [("b", 5)]


@pytest.mark.parametrize(
    ("count", "retained"), [(1, ["gpu-02"]), (2, ["gpu-02", "gpu-03"]), (3, ["gpu-00", "gpu-02", "gpu-03"])]
)
def test_shrinking_keeps_the_gpus_in_use(count: int, retained: list[str]) -> None:
    env = stage(devices=[{"class": "gpu", "count": 4}], holder="ch")
    env.run()
    (own,) = env.allocations.values()
    user = replace(own, id="u-1.1.1", uid="u-1", owner=WEB, inside="r", holder=None, devices=own.devices[2:])
    env.fleet.put_claim(claim_of(user))
    env.reservation = changed_to(env.reservation, devices=[{"class": "gpu", "count": count}])
    env.run()
    assert [device.id for device in env.status.allocations[0].devices] == retained


def test_shrinking_a_gang_keeps_the_members_with_running_jobs() -> None:
    env = stage(a_node("a"), a_node("b"), gang={"size": 2}, holder="ch")
    env.run()
    busy = next(claim for claim in env.allocations.values() if claim.node == "b")
    env.fleet.put_claim(claim_of(replace(busy, id="u-1.1.1", uid="u-1", owner=WEB, inside="r", holder=None)))
    document = {name: value for name, value in env.reservation.document.items() if name != "gang"}
    env.reservation = replace(
        env.reservation, generation=2, spec=ReservationSpec.model_validate(document), document=document
    )
    env.run()
    assert [held.node for held in env.status.allocations] == ["b"]


def test_pending_gang_reports_how_many_members_fit() -> None:
    env = stage(a_node("a"), gang={"size": 3}, devices=[{"class": "gpu", "count": 4}])
    env.run()
    message = "2 of 3 members fit; for the next member, no node fits: 1 node has 0 gpu free, 4 needed"
    assert env.condition_tuple("Booked") == ("False", "NoFit", message)


def test_pending_change_keeps_waiting_after_the_old_booking_expires() -> None:
    env = stage(end=rfc3339(NOW + 30))
    env.run()
    devices = tuple((f"gpu-0{at}", 1000) for at in range(8))
    window = {"start": NOW + 30, "end": NOW + 600, "reservation": "r2"}
    env.fleet.put_claim(a_claim("a", "next", ask=0, allocation="x2", devices=devices, **window))
    env.reservation = changed_to(env.reservation, end=rfc3339(NOW + 600))
    env.now = NOW + 10
    decision = env.run()
    reason = "no node fits: 1 node has 0 gpu free, 8 needed"
    suffix = f"keeping its booking on a until {rfc3339(NOW + 30)}"
    assert env.condition_tuple() == ("False", "NoFit", f"is waiting for capacity: {reason}; {suffix}")
    assert (env.condition_tuple("Booked"), decision.requeue_after) == (("True", "Guaranteed", "a"), 20)
    env.now = NOW + 30
    env.run()
    assert (env.allocations, env.status.phase, env.condition_tuple()) == (
        {},
        "pending",
        ("False", "NoFit", f"is waiting for capacity: {reason}"),
    )
    env.fleet.drop_claim("x2")
    env.now = NOW + 100
    env.run()
    assert (env.status.phase, env.status.start, env.status.end) == ("active", NOW, NOW + 600)


@pytest.mark.parametrize("spec", [{}, {"wholeNode": True}])
def test_reservation_on_a_lost_node_is_rebooked_on_another_node(spec: dict[str, Any]) -> None:
    env = stage(a_node("a"), **spec)
    env.run()
    env.fleet.put_node(a_node("a", no_schedule=("unreachable",)))
    assert env.run().ledger_changes == (), "a silent node may still return"
    env.lost = ("a",)
    env.run()
    assert (env.condition_tuple("Booked") or ("",))[0] == "False"
    env.fleet.put_node(a_node("b"))
    env.run()
    assert (env.condition_tuple("Booked"), next(iter(env.allocations.values())).node) == (
        ("True", "Guaranteed", "b"),
        "b",
    )
