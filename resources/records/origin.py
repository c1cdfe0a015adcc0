"""Records how a resource's generations were written."""

from __future__ import annotations

from dataclasses import dataclass

from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import timestamp


@dataclass(frozen=True)
class Origin:
    written_at: float
    guarded: bool = False
    """Whether the generation came from an `apply --undo-on-failure` that the server is still monitoring."""
    repeats: int | None = None
    """If the generation was written by an undo, the earlier generation that it restores."""


@dataclass(frozen=True)
class Revision:
    """One generation's spec. Resources that were written in one request have the same `at`."""

    number: int
    document: Document
    at: float | None = None
    is_undo: bool = False
    was_ready: bool = False

    @property
    def restarted_at(self) -> float | None:
        text = self.document.get("restartedAt")
        return None if text is None else timestamp(text)
