"""Records how a resource's current generation was written."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Origin:
    written_at: float
    guarded: bool = False
    """Whether the generation came from an `apply --undo-on-failure` that the server is still monitoring."""
    repeats: int | None = None
    """If the generation was written by an undo, the earlier generation that it restores."""
