"""Validation errors that are raised in modules which the agent imports, and so must not need pydantic."""

from __future__ import annotations


class InvalidField(ValueError):
    """Raised by a validator to blame a field below the value that it checks, such as `jobs[0].coLocateWith`."""

    def __init__(self, field: str, message: str) -> None:
        super().__init__(f"{field}: {message}")
        self.field, self.message = field, message
