"""A job that requests devices: its allocation, start command and status."""

from __future__ import annotations

import pytest

from rmctl.controllers.kinds.job.controller import JobController
from rmctl.controllers.runtime.decision import Facts
from rmctl.resources.devices import Booking
from tests.support.job_stage import JobStage, a_job, crash, stage
from tests.support.placement_gpus import gpu_inventory
from tests.support.placement_worlds import a_claim

GPUS = [{"class": "gpu", "count": 2, "topology": "nvlink-all", "selector": "gpuModel = H100"}]


def on_a_gpu_node(**requirements: object) -> JobStage:
    return JobStage(a_job(requirements=requirements)).node("node-a", board=gpu_inventory(4, gpuModel="H100"))


def claim_of(env: JobStage):
    (claim,) = env.allocations.values()
    return claim


def test_allocation_books_the_devices_and_the_start_command_lists_them() -> None:
    env = on_a_gpu_node(devices=GPUS)
    env.run()
    assert claim_of(env).devices == (Booking("gpu-00"), Booking("gpu-01"))
    assert claim_of(env).ends_at is None
    assert env.job.status.devices == ("gpu-00", "gpu-01")
    request = env.effects["start/1/1"].request
    assert (request["devices"], request["gpuIndex"]) == (["gpu-00", "gpu-01"], 0)


def claim(device: str, units: int):
    return a_claim("node-a", devices=((device, units),))


@pytest.mark.req("F206", "F207", "F208")
def test_fractional_gpu_is_booked_on_one_device_and_its_index_is_reported() -> None:
    env = on_a_gpu_node(requiredGpuCapacity=0.6, requiredGpuModel="H100")
    env.fleet.put_claim(claim("gpu-00", 500))
    env.run()
    assert claim_of(env).devices == (Booking("gpu-01", 600),)
    assert (env.job.status.gpu_index, env.effects["start/1/1"].request["gpuIndex"]) == (1, 1)


@pytest.mark.req("F210")
def test_gpu_capability_books_a_whole_device_and_requires_no_label() -> None:
    env = on_a_gpu_node(requiredCapabilities=["norsk.io/nvidia-gpu"])
    env.fleet.put_claim(claim("gpu-00", 1))
    env.run()
    assert claim_of(env).devices == (Booking("gpu-01", 1000),)


@pytest.mark.req("F205", "P135")
def test_job_without_a_matching_device_is_unschedulable_and_reports_the_shortfall() -> None:
    env = on_a_gpu_node(requiredGpuCapacity=0.6, requiredGpuModel="T4")
    env.run()
    sentence = "no node fits: 1 node has 0 gpu free where gpuModel = T4, 0.6 needed (1 free in total)"
    assert env.condition_tuple("Unschedulable") == ("True", "NoFit", sentence)
    assert (env.job.status.devices, env.job.status.gpu_index) == ((), None)


def test_restart_books_the_devices_again() -> None:
    env = on_a_gpu_node(devices=GPUS)
    env.up()
    crash(env)
    assert claim_of(env).id == "u-1.1.2"
    assert claim_of(env).devices == (Booking("gpu-00"), Booking("gpu-01"))
    assert env.job.status.devices == ("gpu-00", "gpu-01")


def test_job_without_devices_has_no_booking_window_or_device_fields() -> None:
    env = stage()
    env.run()
    assert (claim_of(env).devices, claim_of(env).starts_at) == ((), None)
    assert not {"devices", "gpuIndex"} & set(env.effects["start/1/1"].request)


def test_first_job_of_a_group_needs_devices_for_the_whole_group() -> None:
    env = JobStage(a_job(requirements={"devices": [{"class": "gpu", "count": 3}]}, coLocateWith=["log"]))
    env.sibling("ch.primary.log", requirements={"devices": [{"class": "gpu", "count": 2}]})
    env.node("node-a", board=gpu_inventory(4))
    env.run()
    condition = env.condition_tuple("Unschedulable")
    assert condition is not None
    assert "has 1 gpu free, 2 needed" in condition[2]


@pytest.mark.req("P125", "PA22")
def test_job_is_unschedulable_after_three_conflicts_and_reports_the_last() -> None:
    env = on_a_gpu_node(devices=GPUS)
    lost = {"node-b": "node-b does not have enough free vcpu", "node-a": "device gpu-0 of node-a is already booked"}
    decision = JobController().decide(env.job, env.view(), Facts(now=env.now, excluded=lost, conflicts=3))
    env.commit(decision)
    message = "Unschedulable after 3 conflicting attempts: device gpu-0 of node-a is already booked"
    assert (env.condition_tuple("Unschedulable"), decision.requeue_after) == (("True", "NoFit", message), 0)
    assert (env.job.status.phase, env.allocations) == ("pending", {})
