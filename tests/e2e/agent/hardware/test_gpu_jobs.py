"""GPUs declared in a devices file: jobs receive their assigned IDs, and unhealthy GPUs are skipped."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fleet import Fleet, a_fleet

JOB = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {{name: {name}}}
spec:
  pool: default
  jobs:
    - jobName: train
      command: [sh, -c, "echo $RM_DEVICES $RM_GPU_INDEX; exec sleep 1000"]
      requirements:
        requiredCapacity: 0.1
        onRuntimeFailure: avoidSpare
        {requirements}
"""
PAIR = 'devices: [{class: gpu, count: 2, selector: "gpuModel = H100, vramGiB >= 80", topology: nvlink-all}]'
HALF = "requiredGpuCapacity: 0.5\n        requiredGpuModel: H100"


def devices_json(*unhealthy: int) -> str:
    """Return four GPUs. GPUs 1 and 2 are connected by NVLink, and all others by PCIe."""
    listed = [
        {
            "id": f"GPU-{index}",
            "class": "gpu",
            "attributes": {"gpuModel": "H100", "vramGiB": 80},
            "healthy": index not in unhealthy,
            "links": {
                f"GPU-{other}": "NV18" if {index, other} == {1, 2} else "PHB" for other in range(4) if other != index
            },
        }
        for index in range(4)
    ]
    return json.dumps(listed)


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    with a_fleet() as instance:
        instance.server()
        (instance.directory / "devices.json").write_text(devices_json())
        instance.agent("box", "--capacity", "4", "--devices", str(instance.directory / "devices.json"))
        assert instance.rmctl("wait", "node/box").code == 0
        yield instance


def apply(fleet: Fleet, directory: Path, name: str, requirements: str, *flags: str):
    path = directory / f"{name}.yaml"
    path.write_text(JOB.format(name=name, requirements=requirements))
    return fleet.rmctl("apply", "-f", str(path), *flags)


def get_field(fleet: Fleet, what: str, path: str) -> str:
    return fleet.rmctl("get", what, "-o", f"jsonpath={{{path}}}").out.strip()


@pytest.mark.req("S11")
def test_a_job_gets_the_linked_gpus_and_their_ids(fleet: Fleet, tmp_path: Path) -> None:
    result = apply(fleet, tmp_path, "pair", PAIR, "--wait")
    assert result.code == 0, result.err
    assert get_field(fleet, "job/pair/primary/train", ".status.devices[*]") == "GPU-1 GPU-2"
    assert fleet.rmctl("logs", "pair/train").out == "GPU-1,GPU-2 1\n"
    second = apply(fleet, tmp_path, "other", PAIR)
    assert second.code == 0, second.err
    fleet.await_creation("job/other/primary/train")
    waited = fleet.rmctl("wait", "job/other/primary/train", "--for=condition=Unschedulable")
    assert waited.code == 0, waited.err
    why = fleet.rmctl("why", "job/other/primary/train").out
    assert "has no free set of 2 gpu connected by NVLink" in why
    for name in ("pair", "other"):
        assert fleet.rmctl("delete", f"bundle/{name}").code == 0


def test_an_unhealthy_gpu_is_skipped_once_it_is_reported(fleet: Fleet, tmp_path: Path) -> None:
    """Among the healthy GPUs, the job gets the one that keeps the NVLink pair free."""
    (fleet.directory / "devices.json").write_text(devices_json(0))
    unhealthy = fleet.rmctl("wait", "node/box", "--for=jsonpath={.status.gpus[0].healthy}=false")
    assert unhealthy.code == 0, unhealthy.err
    assert fleet.rmctl("wait", "node/box").code == 0
    result = apply(fleet, tmp_path, "half", HALF, "--wait")
    assert result.code == 0, result.err
    assert fleet.rmctl("logs", "half/train").out == "GPU-3 3\n"
    reserved = fleet.rmctl("wait", "node/box", "--for=jsonpath={.status.gpus[3].reserved}=0.5")
    assert reserved.code == 0, reserved.err
    assert fleet.rmctl("delete", "bundle/half").code == 0


@pytest.mark.req("P68", "P8")
def test_an_invalid_device_request_is_rejected_with_its_field(fleet: Fleet, tmp_path: Path) -> None:
    cases = {
        "devices: [{class: gpu, count: 0}]": "devices[0].count: must be >= 1",
        "devices: [{class: gpu, count: 1.5}]": "devices[0].count: expected an integer",
        "devices: [{class: gpu}]": "expected exactly one of count and units",
        'devices: [{class: gpu, count: 1, selector: "a b"}]': "devices[0].selector: column 3: expected =",
        "devices: [{class: gpu, count: 1, selector: {matchExpressions: [{key: a, op: Is}]}}]": '"Is" is not one of In',
    }
    for request, message in cases.items():
        rejected = apply(fleet, tmp_path, "wrong", request)
        assert (rejected.code, message in rejected.err) == (2, True), rejected.err


@pytest.mark.req("F177")
def test_a_plan_predicts_the_placement_and_changes_nothing(fleet: Fleet, tmp_path: Path) -> None:
    path = tmp_path / "asked.yaml"
    path.write_text(JOB.format(name="asked", requirements=PAIR))
    claimed = get_field(fleet, "node/box", ".status.capacity")
    planned = fleet.rmctl("plan", "-f", str(path), "-o", "json")
    assert planned.code in (0, 1), planned.err
    (item,) = json.loads(planned.out)["items"]
    assert [(placement["answer"], placement["node"]) for placement in item["placements"]] == [("placed", "box")]
    assert (fleet.rmctl("get", "bundle/asked").code, get_field(fleet, "node/box", ".status.capacity")) == (3, claimed)
    assert fleet.rmctl("apply", "-f", str(path), "--wait").code == 0
    assert get_field(fleet, "job/asked/primary/train", ".status.node") == "box"
    assert fleet.rmctl("delete", "bundle/asked").code == 0


@pytest.mark.req("P10")
def test_replaying_a_logged_decision_gives_the_same_result(fleet: Fleet, tmp_path: Path) -> None:
    result = apply(fleet, tmp_path, "again", HALF, "--wait")
    assert result.code == 0, result.err
    assert apply(fleet, tmp_path, "big", "devices: [{class: gpu, count: 9}]").code == 0
    fleet.await_creation("job/big/primary/train")
    assert fleet.rmctl("wait", "job/big/primary/train", "--for=condition=Unschedulable").code == 0
    for name, outcome in (("again", "placed"), ("big", "unschedulable")):
        replayed = fleet.rmctl("dev", "replay", f"job/{name}/primary/train", "-o", "json")
        report = json.loads(replayed.out)
        assert (replayed.code, report["equal"], report["decided"]["outcome"]) == (0, True, outcome), replayed.out
    output = fleet.rmctl("dev", "replay", "job/again/primary/train").out
    assert output.splitlines()[0].endswith(": equal")
    assert fleet.rmctl("dev", "replay", "999999").code == 3
    for name in ("again", "big"):
        assert fleet.rmctl("delete", f"bundle/{name}").code == 0
