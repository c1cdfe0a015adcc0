"""The node's devices: NVIDIA GPUs, the devices in sysfs, and those in the device file."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import structlog

from rmctl.agent.errors import InvalidSettings, JobRejected
from rmctl.agent.hardware import device_file
from rmctl.agent.hardware.gpu_devices import GPU
from rmctl.agent.hardware.local_device import (
    NO_ACCESS,
    PATHS_VARIABLE,
    BadDevicePath,
    DeviceAccess,
    LocalDevice,
    resolve_node,
)
from rmctl.agent.hardware.sysfs_devices import CAPTURE, RENDER, discover
from rmctl.agent.settings import AgentSettings
from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import MAX_DEVICES, device_to_wire
from rmctl.resources.records.effect import NO_PROGRAM

Holder = tuple[Sequence[str], Mapping[str, str]]
"""The device IDs and the environment of a running instance."""
SHARED_NODES = (
    *("nvidiactl", "nvidia-uvm*", "nvidia-modeset", "nvidia-nvlink", "nvidia-nvswitch*"),
    *("infiniband/uverbs*", "infiniband/rdma_cm", "fuse", "net/tun"),
)
"""What every owner's job may open in /dev, in addition to the terminals and pseudo-devices that systemd allows."""
log = structlog.get_logger()


class DeviceList:
    """Raises InvalidSettings if the device file is invalid at startup. `root` is the directory that contains /sys."""

    def __init__(self, settings: AgentSettings, root: Path = Path("/")) -> None:
        self._file = settings.devices or settings.add_devices
        self._flag = "--devices" if settings.devices else "--add-devices"
        self._root = root
        self._settings = settings
        self.discovers = settings.gpus and settings.devices is None
        self.gpus: list[wire.Device] = []
        """What the NVIDIA driver last reported."""
        self.gpu_paths: Mapping[str, Sequence[str]] = {}
        """The device nodes of those GPUs. A container engine finds them by itself, but a scope must list them."""
        self._file_marker = None if self._file is None else device_file.change_marker(self._file)
        self._listed = [] if self._file is None else device_file.read(self._file, self._flag)
        self._devices: dict[str, LocalDevice] = {}
        self._problems: dict[str, str] = {}
        self.refresh()

    def refresh(self) -> None:
        """Read sysfs and the file again. An entry replaces a discovered device with the same ID or device node."""
        self._reload_file()
        listed_nodes = {os.path.realpath(path) for local in self._listed for path in local.paths}
        discovered = discover(self._root) if self.discovers else []
        unlisted = (local for local in discovered if local.paths[0] not in listed_nodes)
        devices = {local.device.id: local for local in (*unlisted, *self._listed)}
        problems = {name: problem for name, local in devices.items() if (problem := _find_problem(local))}
        for name, problem in problems.items() - self._problems.items():
            log.error("a device is unhealthy", device=name, reason=problem)
        self._problems, self._devices = problems, devices

    def _reload_file(self) -> None:
        if self._file is None or (marker := device_file.change_marker(self._file)) == self._file_marker:
            return
        self._file_marker = marker
        try:
            self._listed = device_file.read(self._file, self._flag)
        except InvalidSettings as error:
            log.error("the devices file is invalid; keeping the previous devices", reason=str(error))

    def to_wire(self) -> list[wire.Device]:
        devices = {gpu.id: gpu for gpu in self.gpus}
        for name, (device, _, _) in self._devices.items():
            devices[name] = device_to_wire(replace(device, healthy=False) if name in self._problems else device)
        return list(devices.values())[:MAX_DEVICES]

    def access(self, ids: Sequence[str], others: Iterable[Holder] = ()) -> DeviceAccess:
        """Check the device nodes again, because a link may have changed. Raises JobRejected and OSError.

        One of the `others` may hold the same device under an ID that has since been renamed.
        """
        access = self._own_access(ids, others) if ids else NO_ACCESS
        if not self._settings.run_as_owner:
            return access
        paths = [*access.paths, *(path for name in ids for path in self.gpu_paths.get(name, ()))]
        shared = (str(path) for pattern in SHARED_NODES for path in Path("/dev").glob(pattern))
        for path in (*shared, *self._settings.allowed_devices):
            with suppress(BadDevicePath):  # unplugged
                paths.append(str(resolve_node(path)))
        gpus = (device.id for device in self.to_wire() if device.id in ids and getattr(device, "class") == GPU)
        located = {*self.gpu_paths, *(name for name, local in self._devices.items() if local.paths)}
        return access._replace(scope_paths=tuple(paths), gpus_without_paths=tuple(sorted({*gpus} - located)))

    def _own_access(self, ids: Sequence[str], others: Iterable[Holder]) -> DeviceAccess:
        devices, nodes = self._devices, list[Path]()
        for name in ids:
            if name not in devices and name.startswith((f"{RENDER}-", f"{CAPTURE}-")):
                raise JobRejected(NO_PROGRAM, f"device {name} is no longer connected")
            try:
                nodes += map(resolve_node, devices[name].paths if name in devices else ())
            except BadDevicePath as error:
                raise JobRejected(NO_PROGRAM, f"device {name}: {error}") from None
        listed = {device.id for device in self.to_wire()}
        for held, env in others:
            taken = {*map(str, nodes)} & {*env.get(PATHS_VARIABLE, "").split(",")}
            if taken and (former := {*held} - listed):
                raise JobRejected(NO_PROGRAM, f"{min(taken)} is still in use under its former ID, {min(former)}")
        return DeviceAccess(
            frozenset(device.numa for device in self.to_wire() if device.id in ids and device.HasField("numa")),
            tuple(dict.fromkeys(map(str, nodes))),
            tuple(sorted({node.stat().st_gid for node in nodes} - {0})),  # the root group would grant much more
            tuple(dict.fromkeys(devices[name].cdi for name in ids if name in devices and devices[name].cdi)),
        )


def _find_problem(local: LocalDevice) -> str | None:
    try:
        for path in local.paths:
            resolve_node(path)
    except BadDevicePath as error:
        return str(error)
    return None
