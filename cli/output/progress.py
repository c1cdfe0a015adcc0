"""Progress reporting on stderr for long-running operations."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Hashable
from types import TracebackType
from typing import Self

from rmctl.cli.output.terminal import print_info, supports_color
from rmctl.resources.quantities import format_bytes

REPEAT_SECONDS = 30.0
BAR_WIDTH = 24


class Progress:
    """The base progress reporter, which displays nothing. Use it as a context manager."""

    def __init__(self) -> None:
        self._states: dict[str, str] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Remove the live view, if any."""

    def update(self, name: str, state: str, stage: Hashable = None) -> None:
        """Report an item's state, unless it is unchanged. States of the same `stage` differ only in progress."""
        if self._states.get(name) != state and self._is_due(name, stage):
            self._states[name] = state
            self._show(name, state)

    def show_step(self, name: str, step: str) -> None:
        """Show a passing state in the live view. It deserves no line of its own."""

    def print_result(self, name: str, result: str, *, is_failure: bool) -> None:  # noqa: ARG002
        """Print a permanent line, even after the live view has ended."""
        print_info(f"{name}  {result}")

    def clear(self, name: str) -> None:
        """Remove an item from the live view. Lines that were already printed remain."""

    def finish(self, name: str, outcome: str) -> None:
        """Report an item's outcome in the live view. In line mode, the command prints the outcome itself."""

    def _is_due(self, _name: str, _stage: Hashable) -> bool:
        return True

    def _show(self, name: str, state: str) -> None:
        """Display a new state."""


class LineProgress(Progress):
    """Prints a line whenever an item's state changes, but only an occasional one for progress within a stage."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._clock = clock
        self._printed: dict[str, tuple[Hashable, float]] = {}

    def _is_due(self, name: str, stage: Hashable) -> bool:
        last_stage, printed_at = self._printed.get(name, (None, 0.0))
        if stage is not None and stage == last_stage and self._clock() < printed_at + REPEAT_SECONDS:
            return False
        self._printed[name] = (stage, self._clock())
        return True

    def _show(self, name: str, state: str) -> None:
        print_info(f"{name}  {state}")


class LiveProgress(Progress):
    """Redraws one line per item in progress. Finished items are printed above the live view."""

    def __init__(self) -> None:
        from rmctl.cli.output.screen import LiveStates

        super().__init__()
        self._view = LiveStates(self._states)

    def __enter__(self) -> Self:
        self._view.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._view.stop()

    def show_step(self, name: str, step: str) -> None:
        self._states[name] = step

    def print_result(self, name: str, result: str, *, is_failure: bool) -> None:
        self._view.print_above(name, result, "red" if is_failure else "green")

    def clear(self, name: str) -> None:
        self._states.pop(name, None)

    def finish(self, name: str, outcome: str) -> None:
        self.clear(name)
        self._view.print_above(name, outcome)

    def _show(self, name: str, state: str) -> None:
        """Do nothing, since the next refresh draws the new state."""


def transfer_bar(done_bytes: int, total_bytes: int) -> str:
    """Draw a transfer's progress, or only state it if the total is unknown or has been exceeded."""
    if not 0 < done_bytes <= total_bytes:
        return format_bytes(done_bytes)
    filled, empty = "█░" if (sys.stderr.encoding or "").lower().startswith("utf") else "#-"
    bar = (filled * (BAR_WIDTH * done_bytes // total_bytes)).ljust(BAR_WIDTH, empty)
    return f"{bar} {format_bytes(done_bytes)} of {format_bytes(total_bytes)}"


def open_progress(*, live: bool = True, lines: bool = True) -> Progress:
    """Return a progress reporter.

    Use a live view if `live` is true and both stdout and stderr are color terminals. Otherwise print one line per
    change, or nothing if `lines` is false.
    """
    if live and supports_color() and supports_color(sys.stderr):
        return LiveProgress()
    return LineProgress() if lines else Progress()
