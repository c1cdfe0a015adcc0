"""Device health on a node: a failure counts immediately, a recovery only after a stabilization period."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest

from rmctl.agent.hardware.gpu_devices import Gpu, GpuHealth, MigInstance, devices_of
from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.devices import Booking, Device
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.status.health import assess
from tests.support.controllers_node import NOW, NodeStage, an_allocation, facts
from tests.support.nvml_library import UUIDS

GPUS = tuple(Device(f"gpu-{at}", "gpu", {"gpuModel": "H100"}) for at in range(3))


def reporting(env: NodeStage, *unhealthy: int, at: float) -> Decision:
    """Send a Hello that reports the given GPUs as unhealthy, then reconcile."""
    devices = tuple(replace(gpu, healthy=number not in unhealthy) for number, gpu in enumerate(GPUS))
    env.facts = facts(NOW + at, devices=devices)
    return env.at(at)


def healthy_indexes(env: NodeStage) -> list[int]:
    return [number for number, gpu in enumerate(env.devices) if gpu.healthy]


def test_unhealthy_gpu_is_excluded_immediately_without_affecting_the_others() -> None:
    env = NodeStage()
    reporting(env, at=0)
    assert healthy_indexes(env) == [0, 1, 2]
    reporting(env, 1, at=1)
    assert healthy_indexes(env) == [0, 2]
    assert [gpu.healthy for gpu in env.node.status.gpus] == [True, False, True]


def test_recovered_gpu_counts_as_healthy_after_the_stabilization_period() -> None:
    env = NodeStage(pool={"health": {"deviceStableMs": 10_000}})
    reporting(env, 1, at=0)
    decision = reporting(env, at=5)
    assert healthy_indexes(env) == [0, 2]
    assert decision.requeue_after == 10
    reporting(env, at=14.9)
    assert healthy_indexes(env) == [0, 2]
    reporting(env, at=15)
    assert healthy_indexes(env) == [0, 1, 2]


def test_flapping_gpu_stays_unhealthy() -> None:
    env = NodeStage(pool={"health": {"deviceStableMs": 10_000}})
    for at in range(0, 60, 10):
        reporting(env, 1, at=at)
        reporting(env, at=at + 5)
        assert healthy_indexes(env) == [0, 2]


@pytest.mark.req("F204", "F207", "F415")
def test_reserved_gpu_share_is_the_sum_of_its_bookings() -> None:
    allocations = [
        replace(an_allocation(), id=str(n), devices=(Booking("gpu-1", units),)) for n, units in enumerate((300, 250))
    ]
    env = NodeStage(allocations=allocations)
    reporting(env, at=0)
    assert [(gpu.index, gpu.id, gpu.model, gpu.reserved) for gpu in env.node.status.gpus] == [
        (0, "gpu-0", "H100", 0),
        (1, "gpu-1", "H100", 0.55),
        (2, "gpu-2", "H100", 0),
    ]


def test_reservation_is_not_listed_as_a_job() -> None:
    booked = replace(an_allocation(), id="r", owner=Ref("reservation", "night", "default"))
    env = NodeStage(allocations=[an_allocation(), booked])
    env.run()
    assert env.node.status.jobs == ("ch/primary/web",)


def test_future_booking_requeues_the_node_and_reserves_the_gpu_at_its_start() -> None:
    night = Ref("reservation", "night", "default")
    later = replace(an_allocation(), id="r", owner=night, devices=(Booking("gpu-1", 1000),), starts_at=NOW + 7)
    env = NodeStage(allocations=[later])
    decision = reporting(env, at=0)
    assert [gpu.reserved for gpu in env.node.status.gpus] == [0, 0, 0]
    assert decision.requeue_after == 7
    assert reporting(env, at=7).requeue_after != 0
    assert [gpu.reserved for gpu in env.node.status.gpus] == [0, 1, 0]


def test_stabilization_period_restarts_when_a_missing_gpu_returns() -> None:
    env = NodeStage(pool={"health": {"deviceStableMs": 10_000}})
    reporting(env, 1, at=0)
    reporting(env, at=5)
    env.facts = facts(NOW + 6, devices=(GPUS[0], GPUS[2]))
    env.at(6)
    assert [gpu.id for gpu in env.devices] == ["gpu-0", "gpu-2"]
    env.at(20)
    reporting(env, at=30)
    assert healthy_indexes(env) == [0, 2]
    reporting(env, at=39.9)
    assert healthy_indexes(env) == [0, 2]
    reporting(env, at=40)
    assert healthy_indexes(env) == [0, 1, 2]
    assert env.node.status.devices_well_since == {}


def test_gpu_missing_for_a_day_is_forgotten() -> None:
    env = NodeStage(pool={"health": {"deviceStableMs": 10_000}})
    reporting(env, 1, at=0)
    env.facts = facts(NOW + 6, devices=(GPUS[0], GPUS[2]))
    env.at(6)
    assert env.node.status.devices_well_since == {"gpu-1": NOW + 6}
    reporting(env, at=86_406)
    assert healthy_indexes(env) == [0, 1, 2]


def test_unhealthy_gpu_sets_a_condition_and_emits_an_event() -> None:
    env = NodeStage(pool={"health": {"deviceStableMs": 10_000}})
    events = []
    for at, devices in ((0, GPUS), (1, (GPUS[0], replace(GPUS[1], healthy=False))), (2, GPUS[:2]), (13, GPUS[:2])):
        env.now, env.facts = NOW + at, facts(NOW + at, devices=devices)
        events.append([(event.type, event.message) for event in env.run().events if event.type.startswith("Devices")])
        ready = env.condition_tuple()
        assert ready is not None
        assert ("gpu-1 is unhealthy" in ready[2]) == (at in (1, 2))
    failed, healthy = ("DevicesUnhealthy", "gpu-1 is unhealthy"), ("DevicesHealthy", "all devices are healthy")
    assert events == [[], [failed], [], [healthy]]
    assert env.condition_tuple("DevicesUnhealthy") == ("False", "Healthy", "all devices are healthy")


CARDS = [Gpu(uuid) for uuid in UUIDS]


def verdict(env: NodeStage, devices: Sequence[Device], at: float) -> str:
    env.facts = facts(NOW + at, devices=tuple(devices))
    env.at(at)
    return assess("node", env.node.status.conditions).reason


@pytest.mark.parametrize("rest", [[], [CARDS[2]._replace(health=GpuHealth("lost"))]], ids=["missing", "failed"])
@pytest.mark.parametrize("remedy", ["return", "retire"])
def test_a_lost_gpu_is_a_problem_until_it_returns_or_is_retired(rest: list[Gpu], remedy: str) -> None:
    env = NodeStage()
    devices = devices_of([*CARDS[:2], *rest])
    assert verdict(env, devices_of(CARDS), 0) == "Connected"
    assert verdict(env, devices, 1) == "GpuFailed"
    assert verdict(env, devices, 200_000) == "GpuFailed"
    if remedy == "retire":
        env.node = replace(env.node, spec=updated(env.node.spec, retired_gpus=(UUIDS[2],)))
    else:
        devices = devices_of(CARDS)
    verdict(env, devices, 200_001)
    assert verdict(env, devices, 201_000) == "Connected"


def test_a_change_of_mig_mode_or_of_the_device_file_is_no_failure() -> None:
    env = NodeStage()
    split = CARDS[0]._replace(mig_instances=(MigInstance(UUIDS[0].replace("GPU", "MIG"), "H100 MIG 1g.10gb"),))
    inventories = (devices_of(CARDS), devices_of([split, *CARDS[1:]]), devices_of(CARDS), GPUS, GPUS[:1])
    assert {verdict(env, devices, at) for at, devices in enumerate(inventories)} == {"Connected"}
