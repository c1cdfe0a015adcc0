"""Warnings and errors about a compose project, each with its file and line."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

KeyPath = tuple[str | int, ...]
"""The keys and list indexes that lead to a value, such as `("services", "web", "ports", 0)`."""


@dataclass(frozen=True, order=True)
class Location:
    """`file` is the path to show to the user. `line` starts at 1, and is 0 for the file as a whole."""

    file: str
    line: int = 0

    def __str__(self) -> str:
        return f"{self.file}:{self.line}" if self.line else self.file


class Severity(StrEnum):
    WARNING = "warning"
    ERROR = "error"


@dataclass(frozen=True)
class ComposeFinding:
    """A warning or an error. `message` never quotes a password."""

    severity: Severity
    location: Location
    path: KeyPath
    message: str

    @property
    def is_error(self) -> bool:
        return self.severity is Severity.ERROR

    @property
    def text(self) -> str:
        """The message after its key path. List indexes are omitted, because merging changes them."""
        keys = ".".join(key for key in self.path if isinstance(key, str))
        return f"{keys}: {self.message}" if keys else self.message

    def __str__(self) -> str:
        return f"{self.location}: {self.text}"


def error(location: Location, path: KeyPath, message: str) -> ComposeFinding:
    return ComposeFinding(Severity.ERROR, location, path, message)


def warning(location: Location, path: KeyPath, message: str) -> ComposeFinding:
    return ComposeFinding(Severity.WARNING, location, path, message)
