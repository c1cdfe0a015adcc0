"""A job's slot in its pool's queue of moves."""

from __future__ import annotations

from dataclasses import dataclass

from rmctl.resources.names import Ref


@dataclass(frozen=True)
class MoveSlot:
    """A job's place in its pool's queue of moves.

    `taken` is True once the job is moving, and `since` is the Unix time at which it joined the queue. An `exempt` job
    neither waits for the pool's other moves nor counts against the `maxMoving` limit.
    """

    uid: str
    job: Ref
    bundle: str
    role: str
    pool: str
    exempt: bool = False
    taken: bool = False
    since: float = 0.0
