"""A device together with its device nodes.

Paths never leave the node: the server and its jobs name only IDs.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path
from typing import NamedTuple

from rmctl.resources.devices import Device
from rmctl.resources.quoting import quoted

PATHS_VARIABLE = "RM_DEVICE_PATHS"


class LocalDevice(NamedTuple):
    device: Device
    paths: tuple[str, ...] = ()
    cdi: str = ""
    """Its name in the Container Device Interface, such as `vendor.com/class=name`."""


class DeviceAccess(NamedTuple):
    """What an instance needs in order to use its devices."""

    numa_nodes: frozenset[int] = frozenset()
    paths: tuple[str, ...] = ()
    """Device nodes, without symbolic links."""
    groups: tuple[int, ...] = ()
    """The IDs of the groups that own the device nodes."""
    cdi: tuple[str, ...] = ()
    scope_paths: tuple[str, ...] = ()
    """On an owner node, all device nodes that the instance's scope allows."""
    gpus_without_paths: tuple[str, ...] = ()
    """On an owner node, the GPUs that a scope cannot allow."""

    @property
    def env(self) -> dict[str, str]:
        variables = {PATHS_VARIABLE: self.paths, "RM_CDI_DEVICES": self.cdi}
        return {name: ",".join(values) for name, values in variables.items() if values}


NO_ACCESS = DeviceAccess()


class BadDevicePath(Exception):
    """The path does not lead to a device node in /dev."""


class MissingDevicePath(BadDevicePath):
    """The path is allowed, but its device is unplugged or its driver is not loaded."""


def resolve_node(path: str) -> Path:
    """Follow symbolic links to a device node in /dev. Raises BadDevicePath."""
    target = Path(os.path.realpath(path))
    if not (path.startswith("/dev/") and target.is_relative_to("/dev")):
        link = f" leads to {quoted(str(target))}, which" if Path(path).is_symlink() else ""
        raise BadDevicePath(f"{quoted(path)}{link} is outside /dev; expected a device node such as /dev/video0")
    if ":" in str(target):
        raise BadDevicePath(f"{quoted(path)} has a colon in its target, which container engines do not accept")
    try:
        mode = target.stat().st_mode
    except FileNotFoundError:
        raise MissingDevicePath(f"{quoted(path)} does not exist") from None
    except OSError as error:
        raise MissingDevicePath(f"{quoted(path)}: {error.strerror}") from None
    if not (stat.S_ISCHR(mode) or stat.S_ISBLK(mode)):
        raise BadDevicePath(f"{quoted(path)} is not a character or block device; list each device node")
    return target
