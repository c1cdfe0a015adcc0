"""Decides which copy an adoption takes if none is named, and describes the choice when an operator has to make it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.volume import Copy, VolumeStatus
from rmctl.resources.quantities import format_bytes


class Undecided(NamedTuple):
    """No copy is clearly the right one. `problem` follows the volume's name, and lists the copies."""

    problem: str


def choose(status: VolumeStatus, *, is_current_lost: bool) -> Copy | Undecided | None:
    """Return the copy that was in use, or else the last one to be retired. Returns None if there is nothing to adopt.

    A copy's age says nothing: after an adoption, the oldest one may have the newest data.
    """
    current = find_rejoined(status) if is_current_lost else status.current
    if status.unclaimed:
        in_use = [copy for copy in status.unclaimed if not copy.was_retired]
        in_use += [current] if current is not None and current.created else []
        if not in_use:
            problem = "has only copies that were already retired, so the node with its current copy may not have joined"
            return Undecided(f"{problem}: {_describe(status.unclaimed)}")
        return _only(in_use, "were in use")
    if is_current_lost and current is not None:
        return current
    retired = [copy for copy in status.copies if copy.state == "retired"]
    last = [copy for copy in retired if copy.since == max(other.since for other in retired)]
    return _only(last, "were retired at the same time") if last else None


def find_rejoined(status: VolumeStatus) -> Copy | None:
    """Return the current copy as listed by a machine that has rejoined under another name.

    Only an engine volume whose name has the copy's ID can be recognized. Older names recur on every node.
    """
    current = status.current
    if current is None or not current.name.endswith(current.id):
        return None
    return next((copy for copy in status.copies if copy.state == "retired" and copy.name == current.name), None)


def _only(copies: Sequence[Copy], because: str) -> Copy | Undecided:
    return copies[0] if len(copies) == 1 else Undecided(f"has {len(copies)} copies that {because}: {_describe(copies)}")


def _describe(copies: Sequence[Copy]) -> str:
    return ", ".join(map(describe, sorted(copies, key=lambda copy: copy.id)))


def describe(copy: Copy) -> str:
    size = "size unknown" if copy.size_bytes is None else format_bytes(copy.size_bytes)
    used = "last use unknown" if copy.used_at is None else f"last used {rfc3339(int(copy.used_at))}"
    return f"{copy.id} on {copy.node} ({size}, {used})"
