"""Replaying placement decisions against the devices, allocations and revisions that they originally saw."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.job.controller import JobController
from rmctl.controllers.kinds.job.core.view import JobView
from rmctl.controllers.kinds.job.place import scheduling
from rmctl.controllers.planning.replay import Replay, replay
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.decision import Facts
from rmctl.controllers.scheduling.conversions import claim_of
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.placement.explain.trace import summary
from rmctl.placement.plugins.interface import Plugin, Scorer
from rmctl.resources.devices import Booking, Device
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.resources.kinds.node import Amount, NodeStatus
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.reservation import Held, HeldDevice, ReservationStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Inventory, NodeFacts
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.event import Event
from rmctl.resources.version import VERSION
from rmctl.store import events, nodes, resources
from rmctl.store.capacity import device_bookings, ledger, placement_log
from rmctl.store.store import Store
from tests.support.builders import POOL, a_pool
from tests.support.fake_environment import FakeClock
from tests.support.job_stage import a_job_spec

JOB = Ref("job", "ch.primary.web", "default")
GPUS = tuple(Device(f"gpu-{at}", "gpu", links={"gpu-0": "NV"} if at else {}) for at in range(3))
DRIVER = {"rmctl/driver.process": "1"}
PAIR = {"devices": [{"class": "gpu", "count": 2}]}


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Store]:
    opened = Store.open(tmp_path, FakeClock(), WATCHES)
    opened.write(lambda tx: resources.create(tx, POOL, a_pool()))
    for name in ("a", "b"):
        opened.write(lambda tx, name=name: a_node(tx, name))
    yield opened
    opened.close()


def a_node(tx, name: str) -> None:
    node = resources.create(tx, Ref("node", name), {"pool": "local"}, labels=DRIVER)
    amount = Amount(total=4, cap=4, reserved=0, free=4)
    capacity = {"vcpu": amount, "cores": amount, "memory": Amount(total=64, cap=64, reserved=0, free=64)}
    resources.replace_status(tx, node, NodeStatus(boot_id="boot", capacity=capacity))
    ledger.set_capacity(tx, name, "local", {"vcpu": (4000, 4000), "cores": (4, 4), "memory": (64, 64)})
    device_bookings.set_devices(tx, name, GPUS)
    nodes.put_facts(tx, NodeFacts(name, "boot", Inventory(4000, 4, 64), tx.now, 1, connected=True))


def decided(store: Store, fleet: Fleet, **requirements: object) -> int:
    """Place the job, store the placement event, and return the event's id."""
    store.write(lambda tx: resources.create(tx, JOB, a_job_spec(requirements=requirements)))
    with store.read() as tx, fleet.planning():
        job, pool = resources.get(tx, JOB), resources.get(tx, POOL)
        assert isinstance(job, Job)
        assert isinstance(pool, Pool)
        view = JobView(pool=pool, fleet=fleet.view, scheduling=fleet.scheduling)
        decision = JobController().decide(job, view, Facts(now=tx.now, seed=5, seen=fleet.seen()))
    (event,) = [
        candidate for candidate in decision.events if candidate.type in ("PlacementDecision", "PlacementFailed")
    ]
    number: int = store.write(lambda tx: stored(tx, decision.status, event))
    return number


def stored(tx, status, event: Event) -> int:
    job = resources.get(tx, JOB)
    number = events.add(tx, JOB, job.uid, event)
    resources.replace_status(tx, job, status)
    return number


def replayed(store: Store, fleet: Fleet, number: int) -> Replay:
    with store.read() as tx:
        result = replay(tx, number, fleet)
    assert result is not None
    return result


@pytest.fixture
def fleet(store: Store) -> Fleet:
    fleet = Fleet(store)
    fleet.hydrate()
    return fleet


@pytest.mark.req("P10")
def test_replay_uses_the_device_state_at_decision_time(store: Store, fleet: Fleet) -> None:
    store.write(lambda tx: device_bookings.mark_unhealthy(tx, "a", ["gpu-0", "gpu-1"]))
    number = decided(store, fleet, **PAIR)
    store.write(lambda tx: device_bookings.set_devices(tx, "a", GPUS))
    store.write(lambda tx: device_bookings.set_devices(tx, "b", ()))
    result = replayed(store, fleet, number)
    assert (result.decided["node"], result.equal) == ("b", True), result.replayed


def test_replay_under_different_plugins_or_weights_is_inconclusive(store: Store) -> None:
    racks = Plugin("racks", scorers=(Scorer("rack-a", lambda request, node: float(node.name == "b")),))
    settings = (Scheduling(), Scheduling((racks,)), Scheduling((racks,), {"rack-a": 2.0}))
    fleets = [Fleet(store, scheduling) for scheduling in settings]
    for fleet in fleets:
        fleet.hydrate()
    number = decided(store, fleets[1])
    outcomes = [(result.equal, result.reason) for result in (replayed(store, fleet, number) for fleet in fleets)]
    assert outcomes == [
        (None, "the placement settings have changed: plugin racks was removed"),
        (True, ""),
        (None, "the placement settings have changed: placement.weights has changed"),
    ]
    assert replayed(store, fleets[1], number).decided["node"] == "b"


@pytest.mark.parametrize(("version", "equal"), [("0.1.0", True), (VERSION, False)])
def test_replay_ignores_the_wording_of_other_releases_only(
    store: Store, fleet: Fleet, monkeypatch: pytest.MonkeyPatch, version: str, equal: bool
) -> None:
    other_wording = {"sentence": "no node is big enough", "refused": {"is too small": 2}}
    with monkeypatch.context() as recording:
        recording.setattr(scheduling, "VERSION", version)
        recording.setattr(scheduling, "summary", lambda *args: summary(*args) | other_wording)
        number = decided(store, fleet, requiredCapacity=9)
    result = replayed(store, fleet, number)
    assert result.decided["refused"] != result.replayed["refused"]
    assert result.equal is equal


def test_replay_ignores_changes_between_the_snapshot_and_the_commit(store: Store, fleet: Fleet) -> None:
    before = fleet.seen()
    store.write(lambda tx: resources.create(tx, Ref("node", "0"), {"pool": "local"}, labels=DRIVER))
    assert fleet.seen()["revision"] > before["revision"]
    number = decided(store, fleet)
    with store.read() as tx:
        assert fleet.seen()["placements"] == placement_log.head(tx)
    store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, Ref("node", "0"))))
    assert replayed(store, fleet, number).equal is True


def test_replay_includes_uncommitted_claims_recorded_by_older_servers(
    store: Store, fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = Ref("job", "o.primary.web", "default")
    claim = claim_of(
        Allocation("x", "u-x", other, "x", "local", "a", 3500, devices=(Booking("gpu-0", 400),), ports=("80/tcp",))
    )
    plain = {**claim._asdict(), "amounts": [3500, 0, 0], "ports": ["80/tcp"], "devices": [["gpu-0", 400]]}
    seen = fleet.seen
    monkeypatch.setattr(fleet, "seen", lambda: {**seen(), "ahead": [plain]})
    fleet.view.put_claim(claim)
    number = decided(store, fleet)
    fleet.view.drop_claim("x")
    result = replayed(store, fleet, number)
    assert (result.decided["node"], result.equal) == ("b", True), result.replayed


def test_replay_respects_the_window_and_holder_of_a_reservation(store: Store, fleet: Fleet) -> None:
    night = Ref("reservation", "night", "default")

    def book(tx) -> None:
        spec = {"pool": "local", "devices": [{"class": "gpu", "count": 2}], "holder": "ch"}
        reservation = resources.create(tx, night, spec)
        held = Held(node="b", devices=(HeldDevice(id="gpu-1"), HeldDevice(id="gpu-2")))
        status = ReservationStatus(phase="active", allocations=(held,), start=tx.now - 5, end=tx.now + 500)
        resources.replace_status(tx, reservation, status)
        bookings = (Booking("gpu-1"), Booking("gpu-2"))
        claim = Allocation(f"{reservation.uid}.1.0", reservation.uid, night, "0", "local", "b", 0, devices=bookings,
                           starts_at=tx.now - 5, ends_at=tx.now + 500, holder="default/ch")  # fmt: skip
        ledger.reserve(tx, claim)

    store.write(book)
    number = decided(store, fleet, **PAIR)
    with store.read() as tx:
        status = resources.get(tx, JOB).status
    assert isinstance(status, JobStatus)
    store.write(lambda tx: ledger.release(tx, ledger.list_allocations(tx)[0].id))
    result = replayed(store, fleet, number)
    assert status.reservation is not None
    assert (result.decided["node"], status.devices, result.equal) == ("b", ("gpu-1", "gpu-2"), True), result.replayed
