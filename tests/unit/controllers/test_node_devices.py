"""Device health on a node: a failure counts immediately, a recovery only after a stabilization period."""

from __future__ import annotations

from dataclasses import replace

import pytest

from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.devices import Booking, Device
from rmctl.resources.names import Ref
from tests.support.controllers_node import NOW, NodeStage, a_claim, facts

CARDS = tuple(Device(f"gpu-{at}", "gpu", {"gpuModel": "H100"}) for at in range(3))


def reporting(on: NodeStage, *unhealthy: int, at: float) -> Decision:
    """Send a Hello that reports the given GPUs as unhealthy, then reconcile."""
    devices = tuple(replace(gpu, healthy=number not in unhealthy) for number, gpu in enumerate(CARDS))
    on.facts = facts(NOW + at, devices=devices)
    return on.at(at)


def well(on: NodeStage) -> list[int]:
    return [number for number, gpu in enumerate(on.devices) if gpu.healthy]


def test_unhealthy_gpu_is_excluded_immediately_without_affecting_the_others() -> None:
    on = NodeStage()
    reporting(on, at=0)
    assert well(on) == [0, 1, 2]
    reporting(on, 1, at=1)
    assert well(on) == [0, 2]
    assert [gpu.healthy for gpu in on.node.status.gpus] == [True, False, True]


def test_recovered_gpu_counts_as_healthy_after_the_stabilization_period() -> None:
    on = NodeStage(pool={"health": {"deviceStableMs": 10_000}})
    reporting(on, 1, at=0)
    decision = reporting(on, at=5)
    assert well(on) == [0, 2]
    assert decision.requeue_after == 10
    reporting(on, at=14.9)
    assert well(on) == [0, 2]
    reporting(on, at=15)
    assert well(on) == [0, 1, 2]


def test_flapping_gpu_stays_unhealthy() -> None:
    on = NodeStage(pool={"health": {"deviceStableMs": 10_000}})
    for at in range(0, 60, 10):
        reporting(on, 1, at=at)
        reporting(on, at=at + 5)
        assert well(on) == [0, 2]


@pytest.mark.req("F204", "F207", "F415")
def test_reserved_gpu_share_is_the_sum_of_its_bookings() -> None:
    claims = [replace(a_claim(), id=str(n), devices=(Booking("gpu-1", units),)) for n, units in enumerate((300, 250))]
    on = NodeStage(claims=claims)
    reporting(on, at=0)
    assert [(gpu.index, gpu.id, gpu.model, gpu.reserved) for gpu in on.node.status.gpus] == [
        (0, "gpu-0", "H100", 0),
        (1, "gpu-1", "H100", 0.55),
        (2, "gpu-2", "H100", 0),
    ]


def test_reservation_is_not_listed_as_a_job() -> None:
    booked = replace(a_claim(), id="r", owner=Ref("reservation", "night", "default"))
    on = NodeStage(claims=[a_claim(), booked])
    on.run()
    assert on.node.status.jobs == ("ch/primary/web",)


def test_future_booking_requeues_the_node_and_reserves_the_gpu_at_its_start() -> None:
    night = Ref("reservation", "night", "default")
    later = replace(a_claim(), id="r", owner=night, devices=(Booking("gpu-1", 1000),), starts_at=NOW + 7)
    on = NodeStage(claims=[later])
    decision = reporting(on, at=0)
    assert [gpu.reserved for gpu in on.node.status.gpus] == [0, 0, 0]
    assert decision.requeue_after == 7
    assert reporting(on, at=7).requeue_after != 0
    assert [gpu.reserved for gpu in on.node.status.gpus] == [0, 1, 0]


def test_stabilization_period_restarts_when_a_missing_gpu_returns() -> None:
    on = NodeStage(pool={"health": {"deviceStableMs": 10_000}})
    reporting(on, 1, at=0)
    reporting(on, at=5)
    on.facts = facts(NOW + 6, devices=(CARDS[0], CARDS[2]))
    on.at(6)
    assert [gpu.id for gpu in on.devices] == ["gpu-0", "gpu-2"]
    on.at(20)
    reporting(on, at=30)
    assert well(on) == [0, 2]
    reporting(on, at=39.9)
    assert well(on) == [0, 2]
    reporting(on, at=40)
    assert well(on) == [0, 1, 2]
    assert on.node.status.devices_well_since == {}


def test_gpu_missing_for_a_day_is_forgotten() -> None:
    on = NodeStage(pool={"health": {"deviceStableMs": 10_000}})
    reporting(on, 1, at=0)
    on.facts = facts(NOW + 6, devices=(CARDS[0], CARDS[2]))
    on.at(6)
    assert on.node.status.devices_well_since == {"gpu-1": NOW + 6}
    reporting(on, at=86_406)
    assert well(on) == [0, 1, 2]


def test_unhealthy_gpu_sets_a_condition_and_emits_an_event() -> None:
    on = NodeStage(pool={"health": {"deviceStableMs": 10_000}})
    events = []
    for at, devices in ((0, CARDS), (1, (CARDS[0], replace(CARDS[1], healthy=False))), (2, CARDS[:2]), (13, CARDS[:2])):
        on.now, on.facts = NOW + at, facts(NOW + at, devices=devices)
        events.append([(event.type, event.message) for event in on.run().events if event.type.startswith("Devices")])
        ready = on.said()
        assert ready is not None
        assert ("gpu-1 is unhealthy" in ready[2]) == (at in (1, 2))
    failed, healthy = ("DevicesUnhealthy", "gpu-1 is unhealthy"), ("DevicesHealthy", "all devices are healthy")
    assert events == [[], [failed], [], [healthy]]
    assert on.said("DevicesUnhealthy") == ("False", "Healthy", "all devices are healthy")
