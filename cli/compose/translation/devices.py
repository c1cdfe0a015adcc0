"""Translates a service's devices to requests, or says how to request them."""

from __future__ import annotations

import json
import posixpath

from rmctl.cli.compose.translation import names
from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.setting import Setting, SettingRejected

DISCOVERED_CLASSES = {
    "/dev/dri": "render",
    "/dev/kfd": "render",
    "/dev/video": "capture",
    "/dev/nvidia": "gpu",
    "nvidia.com/gpu": "gpu",
}
"""The classes that an agent finds by itself, by the start of a device's path or CDI name."""
SHARED_UNITS = 10
SHARE = f"units: {SHARED_UNITS}"
"""In compose, any number of services can use a device. This share leaves it to a hundred."""
SHARE_A_GPU = f"if several services use the GPU, write {SHARE} instead of count: 1"


def request_lines(*classes: str) -> str:
    requests = ", ".join(f"{{class: {name}, {'count: 1' if name == 'gpu' else SHARE}}}" for name in classes)
    return f"replace it with `x-rmctl: {{requirements: {{devices: [{requests}]}}}}`"


def translate_devices(bundle: BundleDraft, job: JobDraft) -> None:
    """A job gets only the devices that its node's agent offers, so each path becomes a request for a class."""
    devices = job.service["devices"]
    sources = [device["source"].quoted.strip('"') for device in devices.children]  # a variable stays one
    classes = list(map(_class_of, sources))
    distinct = sorted(set(classes))
    agent_file = _describe_agent_file(sources)
    if "gpu" in classes or classes.count("capture") > 1 or not all(map(_is_passed_unchanged, devices.children)):
        remedy = ", and ".join(filter(None, (request_lines(*distinct), agent_file)))
        if "gpu" in classes:
            remedy += f"; {SHARE_A_GPU}"
        raise SettingRejected(
            devices, f"not supported; {remedy}. A device is writable, and has the same path as on the node"
        )
    for name in distinct:
        job.add("requirements.devices", {"class": name, "units": SHARED_UNITS}, devices)
        if name in DISCOVERED_CLASSES.values():
            bundle.warn(
                devices, f"the service gets one {name} device, which may have another path if there are several"
            )
    if agent_file:
        bundle.warn(devices, f"the service waits for a node that offers its devices: {agent_file}")


def _class_of(source: str) -> str:
    discovered = (name for start, name in DISCOVERED_CLASSES.items() if source.startswith(start))
    return next(discovered, names.label(posixpath.basename(source.rstrip("/"))))


def _is_passed_unchanged(device: Setting) -> bool:
    return device["target"].text in ("", device["source"].text) and "w" in (device["permissions"].text or "w")


def _describe_agent_file(sources: list[str]) -> str | None:
    entries = [
        {"id": _class_of(source), "class": _class_of(source)}
        | ({"cdi": source} if "=" in source else {"paths": [source]})
        for source in sources
        if not source.startswith(tuple(DISCOVERED_CLASSES))
    ]
    if not entries:
        return None
    return f"start the node's agent with --add-devices FILE, where FILE contains `{json.dumps(entries)}`"
