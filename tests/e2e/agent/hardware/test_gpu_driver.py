"""GPUs discovered through the driver, from the NVML library to a job's environment."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.builders import a_bundle, a_job_entry
from tests.support.fleet import Fleet, a_fleet
from tests.support.http_serving import a_document
from tests.support.nvml_library import GPUS, UUIDS, Machine, build
from tests.support.waiting import until

pytestmark = pytest.mark.needs("cc")
LINKED = ["link 0 1", "link 1 0"]
REPLACED = "replaced with all of the job's GPUs, because it is not a list of their indices (0) or UUIDs"
JOB = """\
apiVersion: rmctl/v1
kind: bundle
metadata: {name: pair}
spec:
  pool: default
  jobs:
    - jobName: train
      command: [sh, -c, "echo $RM_DEVICES $CUDA_VISIBLE_DEVICES; exec sleep 1000"]
      requirements:
        requiredCapacity: 0.1
        onRuntimeFailure: avoidSpare
        devices: [{class: gpu, count: 2, selector: "gpuModel = H100, vramGiB >= 80", topology: nvlink-all}]
"""


class GpuFleet:
    """A fleet on a machine with three fake GPUs."""

    def __init__(self, fleet: Fleet, machine: Machine) -> None:
        self.fleet = fleet
        self.machine = machine

    def wait_for_health(self, at: int, truth: str) -> None:
        """Wait until the node reports this health for the GPU."""
        result = self.fleet.rmctl("wait", "node/box", f"--for=jsonpath={{.status.gpus[{at}].healthy}}={truth}")
        assert result.code == 0, result.err


@pytest.fixture(scope="module")
def gpu_fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[GpuFleet]:
    directory = tmp_path_factory.mktemp("nvml")
    machine = Machine(directory, build(directory))
    machine.has(*GPUS, *LINKED)
    with a_fleet() as fleet:
        fleet.server()
        fleet.environment |= {name: machine.environment[name] for name in ("LD_LIBRARY_PATH", "FAKE_NVML")}
        fleet.agent("box", "--capacity", "4")
        assert fleet.rmctl("wait", "node/box").code == 0
        yield GpuFleet(fleet, machine)


@pytest.fixture
def healthy_gpus(gpu_fleet: GpuFleet) -> None:
    gpu_fleet.machine.has(*GPUS, *LINKED)
    gpu_fleet.wait_for_health(2, "true")


def gpus(fleet: Fleet, node: str) -> list[str]:
    document = json.loads(fleet.rmctl("get", f"node/{node}", "-o", "json").out)
    return [gpu["id"] for gpu in document["status"].get("gpus", [])]


@pytest.mark.req("S11")
@pytest.mark.usefixtures("healthy_gpus")
def test_a_job_sees_only_its_assigned_gpus(gpu_fleet: GpuFleet, tmp_path: Path) -> None:
    path = tmp_path / "pair.yaml"
    path.write_text(JOB)
    result = gpu_fleet.fleet.rmctl("apply", "-f", str(path), "--wait")
    assert result.code == 0, result.err
    assigned = ",".join(UUIDS[:2])
    assert gpu_fleet.fleet.rmctl("logs", "pair/train").out == f"{assigned} 0,1\n"
    assert gpu_fleet.fleet.rmctl("delete", "bundle/pair").code == 0


def test_a_commands_own_gpu_selection_applies_only_if_it_requests_a_gpu(gpu_fleet: GpuFleet) -> None:
    show = ("--env", "CUDA_VISIBLE_DEVICES=0,1,2", "--", "sh", "-c", 'echo "$RM_DEVICES/${CUDA_VISIBLE_DEVICES-unset}"')
    without = gpu_fleet.fleet.rmctl("run", "--node", "box", *show)
    assert without.out == "/\n"
    assert "env.CUDA_VISIBLE_DEVICES: ignored on nodes with GPUs" in without.err
    with_gpu = gpu_fleet.fleet.rmctl("run", "--node", "box", "--gpus", "1", *show)
    assert with_gpu.out in [
        f"[rmctl: CUDA_VISIBLE_DEVICES was {REPLACED}]\n{uuid}/{at}\n" for at, uuid in enumerate(UUIDS)
    ]
    assert f"env.CUDA_VISIBLE_DEVICES: {REPLACED}" in with_gpu.err


@pytest.mark.usefixtures("healthy_gpus")
def test_jobs_tasks_and_exec_count_among_their_own_gpus(gpu_fleet: GpuFleet) -> None:
    fleet, show = gpu_fleet.fleet, "echo $RM_DEVICES/$CUDA_VISIBLE_DEVICES"
    own = [f"{uuid}/{index}" for index, uuid in enumerate(UUIDS)]

    def apply(name: str, script: str, value: str, **fields) -> None:
        gpu = {"devices": [{"class": "gpu", "count": 1}]}
        env = {"CUDA_VISIBLE_DEVICES": value}
        entry = a_job_entry("j", command=["sh", "-c", script], env=env, requirements=gpu, node="box", **fields)
        document = a_document("bundle", name, a_bundle(entry, pool="default"))
        result = fleet.rmctl("apply", "-f", "-", "--wait", stdin=json.dumps(document))
        assert result.code == 0, result

    for name in ("one", "two"):
        apply(name, "exec sleep 1000", "0")
    held = {fleet.rmctl("exec", f"{name}/j", "--", "sh", "-c", show).out.strip() for name in ("one", "two")}
    (free,) = set(own) - held
    apply("sweep", show, "${task.index}", tasks=2)
    lines = until(lambda: fleet.rmctl("logs", "sweep/j").out.splitlines(), lambda lines: len(lines) >= 3)
    assert lines == [free, f"[rmctl: CUDA_VISIBLE_DEVICES was {REPLACED}]", free]
    assert fleet.rmctl("delete", "bundle/one", "bundle/two", "bundle/sweep").code == 0


def test_a_lost_gpu_is_unhealthy_and_the_others_are_unaffected(gpu_fleet: GpuFleet) -> None:
    gpu_fleet.machine.has(*GPUS, *LINKED, "lost 2")
    gpu_fleet.wait_for_health(2, "false")
    reported = json.loads(gpu_fleet.fleet.rmctl("get", "node/box", "-o", "json").out)["status"]["gpus"]
    assert [(gpu["id"], gpu["healthy"]) for gpu in reported] == list(zip(UUIDS, (True, True, False), strict=True))


def test_a_devices_file_overrides_discovery(gpu_fleet: GpuFleet, tmp_path: Path) -> None:
    path = tmp_path / "devices.json"
    path.write_text(json.dumps([{"id": "mine", "class": "gpu"}]))
    gpu_fleet.fleet.agent("listed", "--capacity", "1", "--devices", str(path))
    gpu_fleet.fleet.agent("bare", "--capacity", "1", "--no-gpus")
    assert gpu_fleet.fleet.rmctl("wait", "node/listed", "node/bare").code == 0
    result = gpu_fleet.fleet.rmctl("wait", "node/listed", "--for=jsonpath={.status.gpus[0].id}=mine")
    assert result.code == 0, result.err
    assert (gpus(gpu_fleet.fleet, "listed"), gpus(gpu_fleet.fleet, "bare")) == (["mine"], [])
