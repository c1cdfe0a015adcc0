"""A job's slot in its pool's queue of moves."""

from __future__ import annotations

from dataclasses import dataclass

from rmctl.resources.names import Ref


@dataclass(frozen=True)
class MoveSlot:
    """A job that is moving (`taken`), or has been queued to move since `since`.

    An `exempt` job neither waits for the pool's other moves nor counts against their limit.
    """

    uid: str
    job: Ref
    bundle: str
    role: str
    pool: str
    exempt: bool = False
    taken: bool = False
    since: float = 0.0
