"""The simulated cloud's instance types and zones, and the agent configuration that a launch request produces."""

from __future__ import annotations

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import cache
from typing import Any

import typer

from rmctl.cli.agent_options import parse_label
from rmctl.cli.commands.agent import agent
from rmctl.controllers.cloud.boot_script import ENGINE, INSTALL
from rmctl.controllers.cloud.provider_requests import MachineRequest
from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device
from rmctl.resources.kinds.pool import Tier
from rmctl.resources.records.agent_report import Driver, Inventory
from rmctl.resources.records.copies import RESTIC, RSYNC

REGIONS = ("eu-central-1", "eu-west-1", "eu-north-1")
GPU_MODEL = "T4"
BARE_IMAGE_SUFFIX = "-bare"
"""ID suffix of images that have no container engine."""
STOCK_IMAGE_ID = f"ami-stock{BARE_IMAGE_SUFFIX}"
"""An image with neither a container engine nor rmctl."""


@dataclass(frozen=True)
class InstanceType:
    name: str
    vcpus: int
    price: float
    gpus: int = 0
    memory_mib: int = 1024

    @property
    def declaration(self) -> Document:
        """An entry of `candidateInstanceTypes`."""
        gpus = {"gpus": [{"model": GPU_MODEL, "count": self.gpus}]} if self.gpus else {}
        size = {"totalCapacity": self.vcpus, "totalCores": self.vcpus, "memoryMiB": self.memory_mib}
        return {"instanceType": self.name, **size, **gpus, "pricePerHour": self.price}


SMALL, LARGE, GPU = (
    InstanceType("m.small", 2, 0.25),
    InstanceType("m.large", 4, 0.5),
    InstanceType("g.large", 4, 1.0, 2),
)
TYPES = {instance_type.name: instance_type for instance_type in (SMALL, LARGE, GPU, InstanceType("m", 4, 0.0))}


def offered_types(tier: Tier) -> list[tuple[InstanceType, tuple[str, ...]]]:
    """Return the tier's instance types, each with its declared capabilities."""
    matching = {name: () for name in TYPES for pattern in tier.instance_types if fnmatchcase(name, pattern)}
    declared = {shape.instance_type: shape.capabilities for shape in tier.candidate_instance_types}
    return [(TYPES[name], capabilities) for name, capabilities in (matching | declared).items()]


def zones_of(region: str) -> tuple[str, ...]:
    return tuple(f"{region}{letter}" for letter in "abc")


def subnet_in(zone: str) -> str:
    return f"subnet-{zone}"


SUBNET_ZONES = {subnet_in(zone): zone for region in REGIONS for zone in zones_of(region)}


@dataclass(frozen=True)
class BootedAgent:
    node: str
    token: str
    inventory: Inventory
    polls_notices: bool


def boot(request: MachineRequest, address: str) -> BootedAgent | None:
    """Return the agent that the instance would start, or None if rmctl never gets installed.

    The instance type determines the hardware, the image the preinstalled software, and the user data the rest.
    """
    if request.image == STOCK_IMAGE_ID and INSTALL not in request.user_data:
        return None
    (token,) = re.findall("(?m)^RM_JOIN_TOKEN=(.*)", request.user_data)
    (flags,) = re.findall("(?m)^RMCTL_AGENT_FLAGS=(.*)", request.user_data)
    options = _agent_command().make_context("agent", [*flags.split(), "--address", address]).params
    hardware = TYPES[request.instance_type]
    installed = not request.image.endswith(BARE_IMAGE_SUFFIX) or ENGINE in request.user_data
    has_engine = installed and options["engine"] != "none"
    gpus = range(hardware.gpus if options["gpus"] else 0)
    capacity = options["capacity"] or hardware.vcpus
    inventory = Inventory(
        round(capacity * 1000),
        int(capacity),
        hardware.memory_mib,
        address=options["address"],
        zone=options["zone"],
        capabilities=tuple(options["capability"] or ()),
        labels=dict(map(parse_label, options["label"] or ())),
        devices=tuple(Device(f"GPU-{address}-{index}", "gpu", {"gpuModel": GPU_MODEL}) for index in gpus),
        drivers=tuple(
            map(
                Driver,
                (
                    "process",
                    "edge",
                    *([RESTIC, RSYNC] if has_engine else []),
                    *(["container"] if has_engine else []),
                ),
            )
        ),
    )
    return BootedAgent(options["node"], token, inventory, polls_notices=options["metadata"] == "ec2")


@cache
def _agent_command() -> Any:
    """The real parser of `rmctl agent`. The command itself never runs."""
    app = typer.Typer(add_completion=False)
    app.command()(agent)
    return typer.main.get_command(app)
