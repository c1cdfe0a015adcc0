"""Finds the volumes that a drain moves, and that their jobs follow without a migration."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.volumes import Group, Site
from rmctl.resources import conditions
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.names import Ref

RETRY_SECONDS = 30.0


class VolumeMove(NamedTuple):
    """A volume that is to leave the node, with the jobs that go with it."""

    volume: Volume
    jobs: frozenset[Ref]
    problem: str
    """Why it cannot move now."""

    @property
    def progress(self) -> str:
        ready = conditions.find(self.volume.status.conditions, "Ready")
        is_busy = self.volume.status.operation is not None and ready is not None
        return f"is waiting for {self.volume.ref}, which {ready.message if ready and is_busy else 'is about to move'}"


def read_volume_moves(node: str, spec: DrainSpec, reader: FleetReader) -> Sequence[VolumeMove]:
    """Return the movable volumes that are on the node, or whose move still has its source there."""
    moves = []
    for volume in reader.volumes_on(node):
        is_leaving = any(
            c.node == node and (c.state == "moved" or c.remove_if == "sealed") for c in volume.status.copies
        )
        if is_leaving or (volume.node == node and (spec.move_volumes or volume.spec.movable)):
            group = Group.of(volume, reader)
            problem = "" if is_leaving or volume.status.operation else _problem(volume, group, node, spec, reader)
            moves.append(VolumeMove(volume, frozenset(job.ref for job in group.jobs), problem))
    return moves


def _problem(volume: Volume, group: Group, node: str, spec: DrainSpec, reader: FleetReader) -> str:
    fixed = (other for other in group.volumes_on(node) if not (spec.move_volumes or other.spec.movable))
    if (other := next(fixed, None)) is not None:
        return f"{other.ref} is not movable; use --move-volumes"
    if volume.status.state in ("Lost", "Unclaimed"):
        return f"it is {volume.status.state}"
    for past in volume.status.finished[:1]:
        if past.action == "move" and past.error and reader.now < (past.ended_at or 0) + RETRY_SECONDS:
            return past.error
    return group.move_problem(Site.read(node, reader))
