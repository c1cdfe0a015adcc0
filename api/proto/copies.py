"""Converts a volume's copies to and from protobuf, for both ends of the agent protocol."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import get_args

from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import MAX_PROBLEM_LENGTH
from rmctl.resources.records.copies import CopyRef, CopyReport, CopyState, Mount
from rmctl.resources.records.image_volumes import find_job

STATES: Mapping[str, CopyState] = {state: state for state in get_args(CopyState)}
MAX_TIME = 2.0**33
"""A later time comes from a broken clock, and may not be printable."""


def ref_to_wire(copy: CopyRef) -> wire.CopyRef:
    return wire.CopyRef(**vars(copy))


def ref_from_wire(message: wire.CopyRef) -> CopyRef:
    """Raises ValueError with the field name."""
    return CopyRef(message.name or "(none)", message.project, message.volume, message.id).checked()


def mounts_to_wire(mounts: Mapping[str, Mount]) -> dict[str, wire.Mount]:
    return {name: wire.Mount(copy=ref_to_wire(mount.copy), create=mount.create) for name, mount in mounts.items()}


def copies_to_wire(reports: Iterable[CopyReport]) -> wire.Copies:
    message = wire.Copies()
    for report in reports:
        field = message.copies if find_job(report.copy.volume) is None else message.image_copies
        field.append(wire.Copy(**vars(report) | {"copy": ref_to_wire(report.copy)}))
    return message


def copies_from_wire(message: wire.Copies) -> tuple[CopyReport, ...]:
    """Raises ValueError with the field name."""
    copies = (*message.copies, *message.image_copies)
    if unknown := {copy.state for copy in copies} - STATES.keys():
        raise ValueError(f"copy.state: expected one of {', '.join(STATES)}, got {min(unknown)[:64]!r}")
    return tuple(
        CopyReport(
            ref_from_wire(copy.copy),
            STATES[copy.state],
            copy.opened,
            copy.missing,
            max(copy.size_bytes, 0) if copy.HasField("size_bytes") else None,
            max(copy.done_bytes, 0),
            copy.problem[:MAX_PROBLEM_LENGTH],
            copy.used_at if 0 < copy.used_at < MAX_TIME else None,
        )
        for copy in copies
    )
