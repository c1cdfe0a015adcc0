"""Protects volumes from an engine's `prune`, which removes every volume that no container refers to.

A job has no container while it is stopped or between restarts. So each volume gets an *anchor*: a container that mounts
it, and is never started. On Podman, the anchors belong to a pod, which also hides them from `system prune`.
"""

from __future__ import annotations

import hashlib

from rmctl.agent.containers.engine import Engine
from rmctl.agent.containers.helper_image import IMAGE, ensure_image

LABEL = "rmctl.anchor"
POD = "rmctl-anchors"


def anchor_name(volume: str) -> str:
    return f"rmctl-anchor-{hashlib.sha256(volume.encode()).hexdigest()[:16]}"


def ensure_anchor(engine: Engine, volume: str) -> None:
    """The volume must exist, or the engine creates an empty one. Raises EngineError."""
    name = anchor_name(volume)
    if engine.find_container(name) is not None:
        return
    ensure_image(engine)
    labels = {LABEL: volume}
    if engine.is_podman():
        mounts = {"volumes": [{"Name": volume, "Dest": "/volume"}], "netns": {"nsmode": "none"}}
        engine.create_in_pod(POD, {"name": name, "image": IMAGE, "command": ["/none"], "labels": labels, **mounts})
    else:
        host = {"Binds": [f"{volume}:/volume"], "NetworkMode": "none"}
        engine.create_container(name, {"Image": IMAGE, "Cmd": ["/none"], "Labels": labels, "HostConfig": host})
