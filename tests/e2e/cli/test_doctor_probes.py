"""`rmctl doctor --deep` and `--launch`, with real agents, Podman, the EC2 mock and stand-ins for NVIDIA's libraries."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

import pytest

from tests.support import nvml_library
from tests.support.cloud_servers import launches
from tests.support.container_nodes import IMAGE, NETWORK_PROGRAMS, a_container_fleet
from tests.support.elastic_pool import get
from tests.support.fleet import a_fleet
from tests.support.metadata_service import metadata_service
from tests.support.nvml_library import GPUS, UUIDS
from tests.support.spot_instance import FLEET, boot
from tests.support.waiting import until

POOL = FLEET.partition("---")[0]
LAUNCH = ("doctor", "pool/cloud", "--launch", "spot")


def findings(output):
    (rows,) = json.loads(output).values()
    return [tuple(row.values()) for row in rows]


def launching(fleet, *flags):
    return subprocess.Popen([*fleet.command, *LAUNCH, *flags], env=fleet.environment, stdout=subprocess.PIPE, text=True)


def bundles(fleet):
    return fleet.rmctl("get", "bundles", "-o", "name").out


@pytest.mark.needs("cc")
def test_each_gpu_gets_a_line_with_its_remedy(tmp_path):
    machine = nvml_library.Machine(tmp_path, nvml_library.build(tmp_path))
    machine.has(*GPUS)
    source = nvml_library.SOURCE.with_name("cuda.c")
    subprocess.run(["cc", "-shared", "-fPIC", "-o", tmp_path / "libcuda.so.1", source], check=True)
    (tmp_path / "libnvidia-encode.so.1").symlink_to("libcuda.so.1")
    (python := tmp_path / "python3").write_text(f'#!/bin/sh\nLD_LIBRARY_PATH={tmp_path} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    with a_fleet() as fleet:
        fleet.server()
        fleet.environment |= {name: machine.environment[name] for name in ("LD_LIBRARY_PATH", "FAKE_NVML")}
        fleet.environment["PATH"] = f"{tmp_path}:{fleet.environment['PATH']}"
        fleet.agent("box", "--engine", "none")
        assert fleet.rmctl("wait", "node/box").code == 0
        result = fleet.rmctl("doctor", "node/box", "--deep", "-o", "json")
        no_session = "CUDA works, but the video encoder returned error 21: all of its sessions are in use"
        no_fabric = "cuInit returned CUDA error 802: start nvidia-fabricmanager, in the driver's version"
        assert result.code == 5
        assert [row for row in findings(result.out) if row[1] != "process memory"] == [
            ("ok", "process", "ran and exited"),
            ("ok", "process gpu", f"{UUIDS[0]} NVIDIA L4: opened a CUDA context and an encoder session"),
            ("FAIL", "process gpu", f"{UUIDS[1]} {no_session}"),
            ("FAIL", "process gpu", f"{UUIDS[2]} {no_fabric}"),
            ("warn", "container", "was not checked, because the agent has no container engine"),
        ]
        until(lambda: not bundles(fleet))
        fleet.rmctl("cordon", "box")
        assert "rmctl uncordon box" in fleet.rmctl("doctor", "node/box", "--deep").err
        assert fleet.rmctl("doctor", "node/box").code == 2


@pytest.mark.night
@pytest.mark.needs(*NETWORK_PROGRAMS)
def test_containers_are_probed_with_each_device_class(tmp_path):
    devices = [{"id": UUIDS[0], "class": "gpu"}, {"id": "card", "class": "sdi", "paths": ["/dev/full"]}]
    (tmp_path / "devices.json").write_text(json.dumps(devices))
    with a_container_fleet() as fleet:
        fleet.agent("box", "--devices", str(tmp_path / "devices.json"))
        assert fleet.rmctl("wait", "node/box").code == 0
        rows = findings(fleet.rmctl("doctor", "node/box", "--deep", "--image", IMAGE, "-o", "json").out)
        by_check = {what: (state, message) for state, what, message in rows}
        assert by_check["container"] == ("ok", "ran and exited")
        assert by_check["process sdi"] == by_check["container sdi"] == ("ok", "/dev/full can be opened")
        assert (by_check["container gpu"][0], "nvidia-ctk cdi generate" in by_check["container gpu"][1]) == (
            "FAIL",
            True,
        )
        result = fleet.rmctl("doctor", "node/box", "--deep", "--image", "localhost:1/none", "-o", "json")
        (message,) = (
            message for state, what, message in findings(result.out) if (state, what) == ("FAIL", "container")
        )
        assert (result.code, "localhost:1/none" in message) == (5, True)


def test_an_instance_is_launched_probed_and_terminated(cloud):
    fleet, site = cloud
    assert fleet.rmctl("apply", "-f", "-", stdin=POOL).code == 0
    assert 'no elastic tier "x"; it has spot' in fleet.rmctl(*LAUNCH[:-1], "x").err
    refused = fleet.rmctl(*LAUNCH)
    assert (refused.code, "one m5.large (spot) at 0.1" in refused.err, launches(site)) == (2, True, []), refused
    with metadata_service() as metadata:
        doctor = launching(fleet, "--yes", "-o", "json")
        node = boot(fleet, until(lambda: launches(site))[0], metadata)
        rows = findings(doctor.communicate()[0])
    assert [row for row in rows if row[0] == "ok" and row[1] != "process memory"] == [
        ("ok", "launch", f"{node} has joined"),
        ("ok", "process", "ran and exited"),
        ("ok", "terminate", f"{node} is terminated"),
    ]
    assert len(launches(site)) == 1


@pytest.mark.night
def test_ctrl_c_terminates_an_instance_that_is_booting(cloud):
    fleet, site = cloud
    assert fleet.rmctl("apply", "-f", "-", stdin=POOL).code == 0
    doctor = launching(fleet, "--yes")
    until(lambda: launches(site))
    node = fleet.rmctl("get", "nodes", "-o", "name").out.strip()
    doctor.send_signal(signal.SIGINT)
    doctor.communicate()
    until(lambda: get(fleet, node), lambda got: got.get("code") == 404 or got["status"]["phase"] == "terminated")
    assert (doctor.returncode, bundles(fleet), len(launches(site))) == (130, "", 1)
