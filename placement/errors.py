"""Placement errors."""

from __future__ import annotations


class PlacementError(Exception):
    """Base class for all placement errors."""


class InvalidRequest(PlacementError):
    """The request or policy is invalid regardless of fleet state, so nothing was planned."""

    code = "INVALID_INPUT"

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.field = field
        self.problem = problem
