"""A job that requests devices: its allocation, start command and status."""

from __future__ import annotations

import pytest

from rmctl.controllers.kinds.job.controller import JobController
from rmctl.controllers.runtime.decision import Facts
from rmctl.resources.devices import Booking
from tests.support.job_stage import Stage, a_job, crash, stage
from tests.support.placement_cards import cards
from tests.support.placement_worlds import a_claim

GPUS = [{"class": "gpu", "count": 2, "topology": "nvlink-all", "selector": "gpuModel = H100"}]


def on_a_gpu_node(**requirements: object) -> Stage:
    return Stage(a_job(requirements=requirements)).node("node-a", board=cards(4, gpuModel="H100"))


def claim_of(on: Stage):
    (claim,) = on.allocations.values()
    return claim


def test_allocation_books_the_devices_and_the_start_command_lists_them() -> None:
    on = on_a_gpu_node(devices=GPUS)
    on.run()
    assert claim_of(on).devices == (Booking("gpu-00"), Booking("gpu-01"))
    assert claim_of(on).ends_at is None
    assert on.job.status.devices == ("gpu-00", "gpu-01")
    request = on.effects["start/1/1"].request
    assert (request["devices"], request["gpuIndex"]) == (["gpu-00", "gpu-01"], 0)


def claim(device: str, units: int):
    return a_claim("node-a", devices=((device, units),))


@pytest.mark.req("F206", "F207", "F208")
def test_fractional_gpu_is_booked_on_one_device_and_its_index_is_reported() -> None:
    on = on_a_gpu_node(requiredGpuCapacity=0.6, requiredGpuModel="H100")
    on.fleet.put_claim(claim("gpu-00", 500))
    on.run()
    assert claim_of(on).devices == (Booking("gpu-01", 600),)
    assert (on.job.status.gpu_index, on.effects["start/1/1"].request["gpuIndex"]) == (1, 1)


@pytest.mark.req("F210")
def test_gpu_capability_books_a_whole_device_and_requires_no_label() -> None:
    on = on_a_gpu_node(requiredCapabilities=["norsk.io/nvidia-gpu"])
    on.fleet.put_claim(claim("gpu-00", 1))
    on.run()
    assert claim_of(on).devices == (Booking("gpu-01", 1000),)


@pytest.mark.req("F205", "P135")
def test_job_without_a_matching_device_is_unschedulable_and_reports_the_shortfall() -> None:
    on = on_a_gpu_node(requiredGpuCapacity=0.6, requiredGpuModel="T4")
    on.run()
    sentence = "no node fits: 1 node has 0 gpu free where gpuModel = T4, 0.6 needed (1 free in all)"
    assert on.said("Unschedulable") == ("True", "NoFit", sentence)
    assert (on.job.status.devices, on.job.status.gpu_index) == ((), None)


def test_restart_books_the_devices_again() -> None:
    on = on_a_gpu_node(devices=GPUS)
    on.up()
    crash(on)
    assert claim_of(on).id == "u-1.1.2"
    assert claim_of(on).devices == (Booking("gpu-00"), Booking("gpu-01"))
    assert on.job.status.devices == ("gpu-00", "gpu-01")


def test_job_without_devices_has_no_booking_window_or_device_fields() -> None:
    on = stage()
    on.run()
    assert (claim_of(on).devices, claim_of(on).starts_at) == ((), None)
    assert not {"devices", "gpuIndex"} & set(on.effects["start/1/1"].request)


def test_first_job_of_a_group_needs_devices_for_the_whole_group() -> None:
    on = Stage(a_job(requirements={"devices": [{"class": "gpu", "count": 3}]}, coLocateWith=["log"]))
    on.sibling("ch.primary.log", requirements={"devices": [{"class": "gpu", "count": 2}]})
    on.node("node-a", board=cards(4))
    on.run()
    condition = on.said("Unschedulable")
    assert condition is not None
    assert "has 1 gpu free, 2 needed" in condition[2]


@pytest.mark.req("P125", "PA22")
def test_job_is_unschedulable_after_three_conflicts_and_reports_the_last() -> None:
    on = on_a_gpu_node(devices=GPUS)
    lost = {"node-b": "node-b has not enough free vcpu", "node-a": "device gpu-0 of node-a is already booked"}
    decision = JobController().decide(on.job, on.view(), Facts(now=on.now, excluded=lost, conflicts=3))
    on.commit(decision)
    message = "Unschedulable after 3 conflicting attempts: device gpu-0 of node-a is already booked"
    assert (on.said("Unschedulable"), decision.requeue_after) == (("True", "NoFit", message), 0)
    assert (on.job.status.phase, on.allocations) == ("pending", {})
