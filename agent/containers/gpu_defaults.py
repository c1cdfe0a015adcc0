"""Replaces the engine defaults that break GPU programs, unless the job has its own settings."""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from rmctl.agent.containers.engine import Engine

CAPABILITIES_VARIABLE = "NVIDIA_DRIVER_CAPABILITIES"
CAPABILITIES = ("compute", "utility", "video")
"""The driver libraries for CUDA, nvidia-smi, and NVENC and NVDEC. NVIDIA's hook and CUDA images omit `video`."""
MIN_SHM_BYTES = 64 * 1024 * 1024
UNLIMITED_MEMLOCK = {"Name": "memlock", "Soft": -1, "Hard": -1}
OWN_PROCESS = Path("/proc/self")
CAP_SYS_RESOURCE = 1 << 24
NO_TOOLKIT = re.compile("unresolvable CDI devices nvidia|could not select device driver|no known GPU vendor found")
"""How Podman, and Docker without and with CDI, say that they cannot pass GPUs through."""
TOOLKIT_REMEDY = (
    "the engine cannot find the GPUs: install the NVIDIA Container Toolkit, and then restart Docker or, for Podman,"
    " run `nvidia-ctk cdi generate --output=/etc/cdi/nvidia.yaml`"
)
ALL_UIDS = ["0", "0", "4294967295"]


def with_gpu_defaults(settings: Mapping[str, Any], engine: Engine) -> dict[str, Any]:
    """Add the video libraries, shared memory and lockable memory to container settings in the Docker API's format.

    Raises EngineError.
    """
    host, env = dict(settings["HostConfig"]), list(settings["Env"])
    if _find_capabilities(env) is None:
        of_image = (_find_capabilities(engine.env_of_image(settings["Image"])) or "").split(",")
        wanted = ["all"] if "all" in of_image else sorted({*of_image, *CAPABILITIES} - {""})
        env.append(f"{CAPABILITIES_VARIABLE}={','.join(wanted)}")
    mounted = (*host.get("Tmpfs", ()), *(bind.split(":")[1] for bind in host["Binds"]))
    if "/dev/shm" not in map(posixpath.normpath, mounted):  # noqa: S108  a path in the container
        half_of_node = os.sysconf("SC_PHYS_PAGES") // 2 * os.sysconf("SC_PAGE_SIZE")
        host.setdefault("ShmSize", max(host["Memory"] or half_of_node, MIN_SHM_BYTES))
    ulimits = host.get("Ulimits", [])
    if all(limit["Name"] != "memlock" for limit in ulimits) and _can_raise_limits(engine):
        host["Ulimits"] = [*ulimits, UNLIMITED_MEMLOCK]
    return {**settings, "Env": env, "HostConfig": host}


def _find_capabilities(env: Iterable[str]) -> str | None:
    return {name: value for name, _, value in (entry.partition("=") for entry in env)}.get(CAPABILITIES_VARIABLE)


def _can_raise_limits(engine: Engine) -> bool:
    """Return False for a rootless engine, or on a node that is itself a container: the job would fail to start."""
    try:
        bounding_set = (OWN_PROCESS / "status").read_bytes().partition(b"CapBnd:")[2].split()[0]
        is_host = (OWN_PROCESS / "uid_map").read_text(encoding="ascii").split() == ALL_UIDS
    except (OSError, IndexError):
        return False
    return is_host and bool(int(bounding_set, 16) & CAP_SYS_RESOURCE) and not engine.is_rootless()
