"""Validation errors for modules that the agent imports, which therefore cannot depend on pydantic."""

from __future__ import annotations


class InvalidField(ValueError):
    """Raised by a validator to attribute an error to a nested field, such as `jobs[0].coLocateWith`."""

    def __init__(self, field: str, message: str) -> None:
        super().__init__(f"{field}: {message}")
        self.field, self.message = field, message
