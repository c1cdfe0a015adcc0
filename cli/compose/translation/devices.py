"""Says how to request the devices that a service lists."""

from __future__ import annotations

import json
import posixpath

from rmctl.cli.compose.nodes import Scalar, find, items_of
from rmctl.cli.compose.translation import names
from rmctl.cli.compose.translation.setting import Setting

DISCOVERED_CLASSES = {"/dev/dri": "render", "/dev/video": "capture", "/dev/nvidia": "gpu", "nvidia.com/gpu": "gpu"}
"""The classes that an agent finds by itself, by the start of a device's path or CDI name."""
SHARE = "units: 10"
"""In compose, any number of services can use a device. This share leaves it to a hundred."""
SHARE_A_GPU = f"if several services use the GPU, write {SHARE} instead of count: 1"


def request_lines(*classes: str) -> str:
    requests = ", ".join(f"{{class: {name}, {'count: 1' if name == 'gpu' else SHARE}}}" for name in classes)
    return f"replace it with `x-rmctl: {{requirements: {{devices: [{requests}]}}}}`"


def explain_devices(devices: Setting) -> str:
    """A path from a variable is shown as that variable."""
    nodes = (find(item, "source") or item for item in items_of(devices.node))
    sources = [node.quoted.strip('"') for node in nodes if isinstance(node, Scalar)]
    discovered, entries = [], []
    for source in sources:
        known = next((name for start, name in DISCOVERED_CLASSES.items() if source.startswith(start)), None)
        if known is not None:
            discovered.append(known)
            continue
        name = names.label(posixpath.basename(source))
        entries.append({"id": name, "class": name} | ({"cdi": source} if "=" in source else {"paths": [source]}))
    remedy = request_lines(*dict.fromkeys(discovered), *(str(entry["class"]) for entry in entries))
    if entries:
        remedy += f", and start the node's agent with --add-devices FILE, where FILE contains `{json.dumps(entries)}`"
    if "gpu" in discovered:
        remedy += f"; {SHARE_A_GPU}"
    return f"{remedy}. A device has the same path in the container as on the node"
