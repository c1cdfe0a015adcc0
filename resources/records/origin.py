"""How the current generation of a resource was written."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Origin:
    written_at: float
    guarded: bool = False
    """Whether the server is watching the `apply --undo-on-failure` that wrote it."""
    repeats: int | None = None
    """The generation that it restores, if an undo wrote it."""
