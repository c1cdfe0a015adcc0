"""The node's device list: discovery from sysfs, the device file, and what a job may open."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from structlog.testing import capture_logs

from rmctl.agent.containers.podman import translate_settings
from rmctl.agent.errors import InvalidSettings, JobRejected
from rmctl.agent.hardware.device_list import DeviceList
from rmctl.agent.hardware.local_device import DeviceAccess, LocalDevice
from rmctl.agent.hardware.sysfs_devices import discover
from rmctl.agent.jobs.containers import settings_of
from rmctl.api.proto.translate import device_to_wire
from rmctl.resources.devices import Device
from tests.support.device_lists import device_list
from tests.support.sysfs import Machine, an_encoder
from tests.unit.agent.orders import an_order

INTEL, AMD, SDI, USB = "render-0000:03:00.0", "render-0000:c1:00.0", "capture-0000:81:00.0-0", "capture-2-1:1.0-0"
DECKLINK = {"id": "sdi0", "class": "decklink", "paths": ["/dev/null"]}


@pytest.fixture
def links() -> Iterator[Path]:
    """A directory below /dev that needs no privileges."""
    with TemporaryDirectory(dir="/dev/shm") as directory:
        yield Path(directory)


def ids(devices: DeviceList) -> list[str]:
    return [device.id for device in devices.to_wire()]


@pytest.mark.parametrize("udev", [True, False])
def test_render_nodes_and_video_inputs_are_discovered(tmp_path: Path, udev: bool):
    def device(name: str, numa: int, vendor: str, model: str, driver: str, *paths: str) -> LocalDevice:
        attributes = {"vendor": vendor, "model": model, "driver": driver, "numaNode": str(numa)}
        return LocalDevice(Device(name, name.partition("-")[0], attributes, numa=numa), paths)

    assert discover(an_encoder(tmp_path, udev=udev).root) == [
        device(USB, 0, "Elgato", "Cam Link 4K", "uvcvideo", "/dev/video1"),
        device(SDI, 1, "0x1cd7", "00-00 Pro Capture SDI", "Pro Capture", "/dev/video0"),
        device(INTEL, 0, "intel", "0x56c0", "i915", "/dev/dri/renderD128"),
        device(AMD, 1, "amd", "AMD Instinct MI210", "amdgpu", "/dev/dri/renderD129", "/dev/kfd"),
    ]


def test_a_desktop_has_no_numa_node_and_no_rocm_device(tmp_path: Path):
    machine = Machine(tmp_path)
    machine.node(machine.pci("0000:05:00.0", "1002", "1638", "amdgpu", product_name=""), "drm", "renderD128")
    attributes = {"vendor": "amd", "model": "0x1638", "driver": "amdgpu"}
    assert discover(tmp_path) == [
        LocalDevice(Device("render-0000:05:00.0", "render", attributes), ("/dev/dri/renderD128",))
    ]


def test_codecs_and_video_outputs_are_not_capture_devices(tmp_path: Path):
    machine = Machine(tmp_path)
    codec = machine.hardware("platform/soc/codec", "codec")
    for number, capabilities in enumerate((":", ":video_output:", ":capture:video_output:")):
        machine.video(codec, number, "codec", number, capabilities)
    assert discover(tmp_path) == []


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, ["GPU-1", USB, SDI, INTEL, AMD, "sdi0"]),
        ({"flag": "devices"}, ["sdi0"]),
        ({"gpus": False}, ["sdi0"]),
    ],
)
def test_a_file_adds_to_or_replaces_the_discovered_devices(tmp_path: Path, options: Any, expected: list[str]):
    devices = device_list(an_encoder(tmp_path).root, DECKLINK, **options)
    if devices.discovers:
        devices.gpus = [device_to_wire(Device("GPU-1", "gpu"))]
    assert ids(devices) == expected


def test_an_entry_replaces_the_discovered_device_with_its_id_or_its_device_node(tmp_path: Path):
    rocm = {"id": "mi210", "class": "gpu", "paths": ["/dev/dri/renderD129", "/dev/kfd"]}
    devices = device_list(an_encoder(tmp_path).root, rocm, {"id": USB, "class": "capture", "bookable": False})
    assert [(device.id, device.unbookable) for device in devices.to_wire()] == [
        (USB, True), (SDI, False), (INTEL, False), ("mi210", False)
    ]  # fmt: skip


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"paths": ["/etc/shadow"]}, '[0].paths[0]: "/etc/shadow" is outside /dev; expected a device node'),
        ({"paths": ["/dev/null", "/dev/../etc/passwd"]}, '[0].paths[1]: "/dev/../etc/passwd" is outside /dev'),
        ({"paths": ["/devices/x"]}, '[0].paths[0]: "/devices/x" is outside /dev'),
        ({"paths": ["dev/null"]}, '[0].paths[0]: "dev/null" is outside /dev'),
        ({"paths": ["/dev/shm"]}, '[0].paths[0]: "/dev/shm" is not a character or block device'),
        ({"paths": ["/dev/a:/etc/b"]}, '[0].paths[0]: "/dev/a:/etc/b" has a colon in its target'),
        ({"paths": ["/dev/a,b"]}, "[0].paths[0]: expected 1 to 253 printable ASCII characters"),
        ({"paths": ["/dev/\0"]}, "[0].paths[0]: expected 1 to 253 printable ASCII characters"),
        ({"paths": "/dev/null"}, "[0].paths: expected a list of device nodes"),
        ({"cdi": "/etc/shadow"}, '[0].cdi: expected a CDI name such as vendor.com/class=name, not "/etc/shadow"'),
        ({"cdi": "a.com/b=c", "paths": ["/dev/null"]}, "[0]: paths and cdi cannot be combined"),
    ],
)
def test_an_invalid_path_or_cdi_name_is_rejected(tmp_path: Path, fields: Any, message: str):
    with pytest.raises(InvalidSettings, match=f"^--add-devices: {tmp_path}/devices.json: {re.escape(message)}"):
        device_list(tmp_path, {"id": "x", "class": "x", **fields})


def test_a_link_that_leaves_dev_is_rejected(tmp_path: Path, links: Path):
    (links / "card").symlink_to("/etc/passwd")
    with pytest.raises(InvalidSettings, match='card" leads to "/etc/passwd", which is outside /dev'):
        device_list(tmp_path, {**DECKLINK, "paths": [f"{links}/card"]})


@pytest.mark.parametrize("text", ["[{", json.dumps([{**DECKLINK, "id": "new", "paths": ["/etc"]}])])
def test_a_bad_edit_is_logged_once_and_the_last_good_list_stays(tmp_path: Path, text: str):
    devices = device_list(tmp_path, DECKLINK)
    (tmp_path / "devices.json").write_text(text)
    with capture_logs() as logs:
        devices.refresh()
        devices.refresh()
    assert (ids(devices), [entry["log_level"] for entry in logs]) == (["sdi0"], ["error"])
    (tmp_path / "devices.json").write_text("[]")
    devices.refresh()
    assert ids(devices) == []


def test_a_device_is_unhealthy_while_its_node_is_missing(tmp_path: Path, links: Path):
    with capture_logs() as logs:
        devices = device_list(tmp_path, {**DECKLINK, "paths": [f"{links}/card"]})
        devices.refresh()
    assert [entry["reason"] for entry in logs] == [f'"{links}/card" does not exist']
    assert [device.unhealthy for device in devices.to_wire()] == [True]
    (links / "card").symlink_to("/dev/null")
    devices.refresh()
    assert [device.unhealthy for device in devices.to_wire()] == [False]


def test_a_job_gets_the_nodes_and_names_of_its_own_devices(tmp_path: Path, links: Path):
    (links / "pci-0000:81:00.0").symlink_to("/dev/zero")
    devices = device_list(
        tmp_path,
        {"id": "a", "class": "x", "numa": 1, "paths": [f"{links}/pci-0000:81:00.0", "/dev/null"]},
        {"id": "b", "class": "x", "paths": ["/dev/null"]},
        {"id": "c", "class": "x", "cdi": "example.com/fpga=0"},
        {"id": "other", "class": "x", "numa": 0, "paths": ["/dev/full"]},
    )
    devices.gpus = [device_to_wire(Device("GPU-1", "gpu", numa=2))]
    access = devices.access(["a", "b", "c", "GPU-1"])
    assert access == DeviceAccess(frozenset({1, 2}), ("/dev/zero", "/dev/null"), (), ("example.com/fpga=0",))
    assert access.env == {"RM_DEVICE_PATHS": "/dev/zero,/dev/null", "RM_CDI_DEVICES": "example.com/fpga=0"}


def test_a_device_id_is_never_taken_for_a_path_or_a_cdi_name(tmp_path: Path):
    devices = device_list(tmp_path, {"id": "/dev/zero", "class": "x"})
    assert devices.access(["/dev/zero", "/dev/null", "/etc/passwd", "example.com/fpga=0"]) == DeviceAccess()


def test_a_start_is_rejected_if_the_device_has_changed_since_it_was_listed(tmp_path: Path, links: Path):
    devices = device_list(tmp_path, {**DECKLINK, "paths": [f"{links}/card"]})
    (links / "card").symlink_to("/etc/passwd")
    for name, problem in (("sdi0", "is outside /dev"), (USB, "is no longer connected")):
        with pytest.raises(JobRejected, match=problem):
            devices.access([name])


def test_both_engines_are_asked_for_exactly_the_jobs_devices():
    gpu = "GPU-7c1e2f3a-1111-2222-3333-444455556660"
    access = DeviceAccess(paths=("/dev/video0",), groups=(44,), cdi=("example.com/fpga=0",))
    settings = settings_of(an_order(image="app", devices=(gpu, "sdi0", "fpga0")), {}, [], "127.0.0.1", access=access)
    assert {name: settings["HostConfig"][name] for name in ("Devices", "GroupAdd", "DeviceRequests")} == {
        "Devices": [{"PathOnHost": "/dev/video0", "PathInContainer": "/dev/video0", "CgroupPermissions": "rw"}],
        "GroupAdd": ["44"],
        "DeviceRequests": [
            {"DeviceIDs": [gpu], "Capabilities": [["gpu"]]},
            {"DeviceIDs": ["example.com/fpga=0"], "Driver": "cdi"},
        ],
    }
    spec = translate_settings("name", settings)
    paths = ["/dev/video0:/dev/video0:rw", f"nvidia.com/gpu={gpu}", "example.com/fpga=0"]
    assert (spec["devices"], spec["groups"]) == ([{"path": path} for path in paths], ["44"])


def test_one_device_cannot_be_listed_twice(tmp_path: Path):
    entries = ({"id": name, "class": "card", "paths": ["/dev/null"]} for name in "ab")
    with pytest.raises(InvalidSettings, match='has the same paths or cdi as "a"'):
        device_list(tmp_path, *entries)


def test_a_renamed_device_is_not_given_to_a_second_job(tmp_path: Path):
    devices = device_list(tmp_path, {"id": "new", "class": "card", "paths": ["/dev/null"]})
    env = devices.access(["new"]).env
    assert devices.access(["new"], [(["new"], env)]).paths == ("/dev/null",)
    with pytest.raises(JobRejected, match="/dev/null is still in use under its former ID, old"):
        devices.access(["new"], [(["old"], env)])
