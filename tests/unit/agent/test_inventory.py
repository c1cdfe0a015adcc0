"""The hardware inventory that a node reports."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Any

import pytest

from rmctl.agent.errors import InvalidSettings
from rmctl.agent.hardware import inventory
from rmctl.agent.hardware.device_list import DeviceList
from rmctl.agent.hardware.inventory import architecture, read_inventory
from rmctl.agent.settings import AgentSettings
from rmctl.api.agents.messages import hello_of
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import inventory_from_wire
from rmctl.controllers.kinds.node.controller import NodeController
from rmctl.controllers.kinds.node.view import ObservedNode
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.decision import Facts
from rmctl.resources.devices import Device
from rmctl.resources.kinds.node import NicStatus, Node, NodeSpec, NodeStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.version import VERSION
from rmctl.store import nodes
from rmctl.store.store import Store
from tests.support.fake_environment import FakeClock


def settings(tmp_path: Path, **fields: Any) -> AgentSettings:
    return AgentSettings(node="a", server="unix:/s", data=tmp_path, **fields)


def test_the_inventory_defaults_to_the_detected_hardware(tmp_path: Path):
    reported = read_inventory(settings(tmp_path))
    cpus = len(os.sched_getaffinity(0))
    assert (reported.capacity_milli, reported.cores, reported.memory_mib > 0) == (cpus * 1000, cpus, True)


@pytest.mark.parametrize(("capacity", "milli", "cores"), [(8, 8000, 8), (2.5, 2500, 2), (0.5, 500, 0)])
def test_capacity_may_exceed_the_hardware_and_is_rounded_down_for_cores(
    tmp_path: Path, capacity: float, milli: int, cores: int
):
    reported = read_inventory(settings(tmp_path, capacity=capacity))
    assert (reported.capacity_milli, reported.cores) == (milli, cores)


@pytest.mark.parametrize("capacity", [0, -1, 0.0001])
def test_a_capacity_below_one_millicore_is_rejected(tmp_path: Path, capacity: float):
    with pytest.raises(InvalidSettings, match=r"^--cpu: "):
        read_inventory(settings(tmp_path, capacity=capacity))


def parse_device_file(tmp_path: Path, *devices: Any) -> list[Device]:
    """Write a devices file, and return its devices as the server parses them."""
    path = tmp_path / "devices.json"
    path.write_text(json.dumps(devices))
    message = wire.Inventory(capacity_milli=1, devices=DeviceList(settings(tmp_path, devices=path)).to_wire())
    return list(inventory_from_wire(message, "1").devices)


@pytest.mark.req("F405")
def test_devices_are_read_from_a_file(tmp_path: Path):
    attributes = {"vramGiB": 80, "computeCapability": 9.5, "migCapable": True, "gpuModel": "H100", "serial": None}
    entry = {"id": "gpu1", "class": "gpu", "attributes": attributes, "numa": 1, "parent": "card", "healthy": False}
    first, second = parse_device_file(
        tmp_path,
        {"id": "gpu0", "class": "gpu", "links": ["gpu1"], "bookable": False},
        {**entry, "links": {"gpu0": "NV18", "nic0": "PXB"}},
    )
    assert first == Device("gpu0", "gpu", bookable=False, links={"gpu1": "NV"})
    as_strings = {"vramGiB": "80", "computeCapability": "9.5", "migCapable": "true", "gpuModel": "H100"}
    assert second == Device("gpu1", "gpu", as_strings, False, True, 1, "card", {"gpu0": "NV", "nic0": "PXB"})


@pytest.mark.parametrize(
    ("document", "message"),
    [
        ({}, "expected a list of objects with id and class"),
        ([1], "[0]: expected an object with id and class"),
        ([{"id": "x"}], "[0].class: expected 1 to 63 letters"),
        ([{"id": "x", "class": "g p u"}], "[0].class: expected 1 to 63 letters"),
        ([{"id": "", "class": "gpu"}], "[0].id: expected 1 to 253 printable ASCII characters without spaces or commas"),
        ([{"id": "a,b", "class": "gpu"}], "[0].id: expected 1 to 253 printable ASCII"),
        ([{"id": "a\0", "class": "gpu"}], "[0].id: expected 1 to 253 printable ASCII"),
        ([{"id": "\ud800", "class": "gpu"}], "[0].id: expected 1 to 253 printable ASCII"),
        ([{"id": "x", "class": "gpu", "parent": ""}], "[0].parent: expected 1 to 253 printable ASCII"),
        ([{"id": "x", "class": "gpu", "parent": "x"}], '[0].parent: "x" has a parent of its own'),
        (
            [{"id": "x", "class": "g", "parent": "y"}, {"id": "y", "class": "g", "parent": "z"}],
            '[0].parent: "y" has a parent',
        ),
        ([{"id": "x", "class": "gpu", "links": ["x"]}], "[0].links: 'x' is not the id of another device"),
        ([{"id": "x", "class": "gpu", "attributes": {"a": float("nan")}}], "expected JSON: NaN is not a number"),
        (
            [{"id": "x", "class": "gpu", "attributes": {"a": "b" * 1025}}],
            "[0].attributes.'a': name and value must total at most 1024 printable",
        ),
        (
            [{"id": "x", "class": "gpu", "attributes": {f"k{at}": "v" * 999 for at in range(1100)}}],
            "the file is larger than 1048576 bytes",
        ),
        ([{"id": "x", "class": "gpu", "numa": 2**31}], "[0].numa: expected an integer from 0 to 65535"),
        ([{"id": "x", "class": "gpu"}, {"id": "x", "class": "gpu"}], '[1].id: "x" is listed twice'),
        ([{"id": "x", "class": "gpu", "numa": -1}], "[0].numa: expected an integer from 0 to 65535"),
        ([{"id": "x", "class": "gpu", "healthy": "yes"}], "[0].healthy: expected true or false"),
        ([{"id": "x", "class": "gpu", "links": {"y": "ETH"}}], "[0].links.y: expected one of NV, PIX, PXB, PHB, NODE"),
        ([{"id": "x", "class": "gpu", "links": 5}], "[0].links: expected a list of ids"),
        ([{"id": "x", "class": "gpu", "attributes": {"a": []}}], "[0].attributes.a: expected a string, a number"),
        (
            [{"id": "x", "class": "gpu", "model": "H100"}],
            "[0]: unknown field model; valid fields are attributes, bookable",
        ),
    ],
)
def test_an_invalid_devices_file_is_rejected_with_the_field_path(tmp_path: Path, document: Any, message: str):
    path = tmp_path / "devices.json"
    path.write_text(json.dumps(document))
    with pytest.raises(InvalidSettings, match=f"^--devices: {re.escape(str(path))}: {re.escape(message)}"):
        DeviceList(settings(tmp_path, devices=path))


@pytest.mark.parametrize("content", ["", "{}x"])
def test_a_devices_file_with_invalid_json_is_rejected(tmp_path: Path, content: str):
    path = tmp_path / "devices.json"
    path.write_text(content)
    with pytest.raises(InvalidSettings, match="expected JSON"):
        DeviceList(settings(tmp_path, devices=path))


def test_a_missing_devices_file_is_rejected(tmp_path: Path):
    with pytest.raises(InvalidSettings, match="No such file"):
        DeviceList(settings(tmp_path, devices=tmp_path / "none.json"))


@pytest.mark.req("F405")
def test_the_inventory_is_stored_and_shown_in_the_node_status(tmp_path: Path):
    """Covers cores, devices, NICs, capabilities, images and machine identity."""
    path = tmp_path / "devices.json"
    path.write_text(json.dumps([{"id": "gpu0", "class": "gpu"}]))
    reported = read_inventory(settings(tmp_path, capacity=4, capabilities=("nvenc",), devices=path))
    reported.devices.extend(DeviceList(settings(tmp_path, devices=path)).to_wire())
    assert [device.id for device in reported.devices] == ["gpu0"]
    assert [(driver.id, driver.version, list(driver.kinds)) for driver in reported.drivers] == [
        ("process", VERSION, ["command"]),
        ("edge", VERSION, []),
        ("batch", VERSION, []),
        ("control", VERSION, []),
        ("container-groups", VERSION, []),
        ("container-limits", VERSION, []),
        ("container-options", VERSION, []),
        ("env-references", VERSION, []),
        ("http-probes", VERSION, []),
        ("streams", VERSION, []),
        ("traffic", VERSION, []),
        ("volumes", VERSION, []),
        ("arch", architecture(), []),
    ]
    reported.images.append("registry.example/encoder:3")
    reported.nics.add(name="eth9", addresses=["10.0.0.9"], speed_mbit=25_000)
    reported.machine_id = "0123456789abcdef"
    hello = hello_of(wire.Hello(node="a", boot_id="b", inventory=reported), 0.0)
    facts = NodeFacts("a", hello.boot_id, hello.inventory, 1.0, connected=True)
    store = Store.open(tmp_path, FakeClock(), WATCHES)
    store.write(lambda tx: nodes.put_facts(tx, facts))
    with store.read() as tx:
        stored = nodes.facts(tx, "a")
    store.close()
    assert stored == facts
    node = Node(Ref("node", "a"), "u", 1, 1, NodeSpec(pool="local"), NodeStatus())
    status = NodeController().decide(node, ObservedNode(facts=stored), Facts(now=1.0)).status
    assert isinstance(status, NodeStatus)
    assert status.capacity["cores"].total == 4
    assert (status.capabilities, status.images) == (("devices.limits", "nvenc"), ("registry.example/encoder:3",))
    assert (status.machine_id, status.boot_id) == ("0123456789abcdef", "b")
    assert NicStatus(name="eth9", addresses=("10.0.0.9",), speed_mbit=25_000) in status.nics


def test_the_machine_id_is_read_from_the_operating_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    absent, present = tmp_path / "absent", tmp_path / "machine-id"
    monkeypatch.setattr(inventory, "MACHINE_IDS", (absent, present))
    assert read_inventory(settings(tmp_path)).machine_id == ""
    present.write_text("0123\n")
    assert read_inventory(settings(tmp_path)).machine_id == "0123"


@pytest.mark.parametrize(
    ("text", "message"),
    [("[" * 100_000, "expected JSON: nested too deeply"), ('[{"id": "a", "id": "b"}]', '"id" appears twice')],
)
def test_a_devices_file_with_deep_nesting_or_duplicate_keys_is_rejected(
    tmp_path: Path, text: str, message: str
) -> None:
    path = tmp_path / "devices.json"
    path.write_text(text)
    with pytest.raises(InvalidSettings, match=re.escape(message)):
        DeviceList(settings(tmp_path, devices=path))
