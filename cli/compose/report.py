"""Collects the findings of one load, and limits how large its values may grow."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from rmctl.cli.compose.findings import Finding, KeyPath, Location, error, warning
from rmctl.cli.compose.nodes import Scalar

MAX_VALUES = 500_000
MAX_CHARACTERS = 16_000_000


class TooLarge(Exception):
    """Aliases, variables, ranges or `extends` expand beyond the limits, which ends the load."""

    def __init__(self, location: Location, limit: str) -> None:
        super().__init__(f"the project expands to more than {limit}; check its aliases, variables and port ranges")
        self.location = location


class Report:
    def __init__(self) -> None:
        self._findings: dict[tuple[Location, KeyPath, str], Finding] = {}
        self._placeholders: dict[str, str] = {}
        self._values = 0
        self._characters = 0

    @property
    def findings(self) -> tuple[Finding, ...]:
        """The findings, ordered by file and line."""
        return tuple(sorted(self._findings.values(), key=lambda finding: finding.location))

    @property
    def has_errors(self) -> bool:
        return any(finding.is_error for finding in self._findings.values())

    def error(self, location: Location, path: KeyPath, message: str) -> None:
        self._add(error(location, self._masked(path), message))

    def warn(self, location: Location, path: KeyPath, message: str) -> None:
        self._add(warning(location, self._masked(path), message))

    def key(self, name: Scalar) -> str:
        """Return a string for use as a mapping key. If it came from a variable, messages will name the variable."""
        if name.is_external:
            self._placeholders[str(name.value)] = name.quoted[1:-1]
        return str(name.value)

    def quote(self, key: str) -> str:
        return f'"{self._placeholders.get(key, key)}"'

    def spend(self, location: Location, values: int, characters: int = 0) -> None:
        """Count values before they are created. Raises TooLarge."""
        self._values += values
        self._characters += characters
        if self._values > MAX_VALUES:
            raise TooLarge(location, f"{MAX_VALUES} values")
        if self._characters > MAX_CHARACTERS:
            raise TooLarge(location, f"{MAX_CHARACTERS} characters")

    @contextmanager
    def size_limits(self) -> Iterator[None]:
        """End the block with an error when `spend` exceeds a limit."""
        try:
            yield
        except TooLarge as problem:
            self.error(problem.location, (), str(problem))

    def _masked(self, path: KeyPath) -> KeyPath:
        # The first three keys, such as services.web.networks, are always literal.
        return (*path[:3], *(self._placeholders.get(key, key) if isinstance(key, str) else key for key in path[3:]))

    def _add(self, finding: Finding) -> None:
        # A mistake in an anchor is reported once, however many services use the anchor.
        self._findings.setdefault((finding.location, finding.path[-1:], finding.message), finding)
