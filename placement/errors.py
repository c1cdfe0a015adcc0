"""Errors of the placer."""

from __future__ import annotations


class PlacementError(Exception):
    """Base of all errors of this package."""


class InvalidRequest(PlacementError):
    """A request or policy that is invalid whatever the fleet; nothing was planned."""

    code = "INVALID_INPUT"

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.field = field
        self.problem = problem
