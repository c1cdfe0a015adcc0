"""The environment variables that control which GPUs a job can see."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

CUDA_DEVICES, NVIDIA_DEVICES = "CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES"
GPU_VARIABLES: Mapping[str, str] = {CUDA_DEVICES: "", NVIDIA_DEVICES: "void"}
"""Maps each variable to its "no GPU" value. CUDA reads the first, and NVIDIA's container runtime the second."""
GPU_UUID = re.compile(r"(GPU|MIG)-[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""Matches the ID of a GPU or MIG instance."""
UUID_PREFIX = re.compile(r"(GPU|MIG)-[0-9a-f][-0-9a-f]*")
"""CUDA also accepts the beginning of a UUID."""
INDEX = re.compile(r"[0-9]{1,4}")
HIDE_ALL = ("", "-1")


def select_gpus(value: str, gpus: Sequence[str]) -> tuple[int, ...] | None:
    """Return the positions in `gpus` that a job's own CUDA_VISIBLE_DEVICES selects, or None if it must be replaced.

    `gpus` holds the UUIDs of the job's GPUs, or an empty string for each that has not been assigned yet.
    """
    if value.strip() in HIDE_ALL:
        return ()
    selected: list[int] = []
    for entry in value.split(","):
        position = _find_position(entry.strip(), gpus)
        if position is None or position in selected:
            return None
        selected.append(position)
    return tuple(selected)


def _find_position(entry: str, gpus: Sequence[str]) -> int | None:
    if INDEX.fullmatch(entry):
        return int(entry) if int(entry) < len(gpus) else None
    if not UUID_PREFIX.fullmatch(entry):
        return None
    matches = [position for position, gpu in enumerate(gpus) if gpu.startswith(entry)]
    return matches[0] if len(matches) == 1 else None


def index_range(count: int) -> str:
    return "0" if count == 1 else f"0 to {count - 1}"


def describe_replacement(count: int) -> str:
    """Complete the sentence "CUDA_VISIBLE_DEVICES is …". It omits the value, which may be a secret."""
    reason = f"it is not a list of their indices ({index_range(count)}) or UUIDs"
    return f"replaced with all of the job's GPUs, because {reason}"
