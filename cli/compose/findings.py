"""Warnings and errors about a compose project, each with its file and line."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from os.path import commonprefix
from typing import NamedTuple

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


class Cause(NamedTuple):
    """What the warnings about several values have in common. In `plural`, `{}` stands for the list of values."""

    plural: str
    value: str


@dataclass(frozen=True)
class ComposeFinding:
    """A warning or an error. `message` never quotes a password."""

    severity: Severity
    location: Location
    path: KeyPath
    message: str
    cause: Cause | None = None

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


def warning(location: Location, path: KeyPath, message: str, cause: Cause | None = None) -> ComposeFinding:
    return ComposeFinding(Severity.WARNING, location, path, message, cause)


def merge_warnings(findings: Iterable[ComposeFinding]) -> Iterator[ComposeFinding]:
    """Yield one warning per cause, at its first location, with a path such as `services.{db,web}.logging`."""
    groups: dict[tuple[KeyPath, str], list[ComposeFinding]] = {}
    for finding in findings:
        if not finding.is_error:
            text = finding.message if finding.cause is None else finding.cause.plural
            groups.setdefault((finding.path[:1], text), []).append(finding)
    for (_, text), group in groups.items():
        values = dict.fromkeys(finding.cause.value for finding in group if finding.cause is not None)
        message = text.format(", ".join(values)) if len(values) > 1 else group[0].message
        yield warning(group[0].location, _merge_paths([finding.path for finding in group]), message)


def _merge_paths(paths: list[KeyPath]) -> KeyPath:
    """Merge the sections, the names in them, and the keys below those."""
    keys = [[key for key in path if isinstance(key, str)] for path in paths]
    merged = []
    for part in (slice(1), slice(1, 2), slice(2, None)):
        choices = list(dict.fromkeys(".".join(path[part]) for path in keys if path[part]))
        if len(choices) > 1:
            shared = commonprefix(choices).rpartition(".")[0]  # noqa: RUF071 - these are keys, not file paths
            merged += [shared, "{" + ",".join(choice.removeprefix(f"{shared}.") for choice in choices) + "}"]
        else:
            merged += choices
    return tuple(filter(None, merged))
