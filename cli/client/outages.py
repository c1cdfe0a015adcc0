"""Deadlines, and the retries with which a waiting command outlasts an outage of the server."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from typing import TypeVar

from rmctl.cli.client.session import Session
from rmctl.cli.errors import ApiStatusError, CliError, OutOfDate, Unreachable
from rmctl.cli.output.terminal import print_info
from rmctl.resources.records.problem import DISK_FULL

RETRY_SECONDS = 0.5
MAX_OUTAGE_SECONDS = 60.0
MAX_FULL_DISK_SECONDS = 5.0
"""Long enough for a server to notice that space has been freed."""
UNAVAILABLE = (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE)
"""The responses of a load balancer that has no server, and of a server that has no database."""
T = TypeVar("T")


class Deadline:
    """A deadline on the monotonic clock, `seconds` from now. None means no deadline."""

    def __init__(self, seconds: float | None) -> None:
        self._seconds = seconds
        self._start = time.monotonic()
        self._cancelled = False

    def cancel(self) -> None:
        """Expire the deadline immediately."""
        self._cancelled = True

    def remaining_seconds(self) -> float | None:
        """Return the remaining seconds (always positive), or None if there is no deadline. Raises TimeoutError."""
        if self._cancelled:
            raise TimeoutError
        if self._seconds is None:
            return None
        remaining = self._start + self._seconds - time.monotonic()
        if remaining <= 0:
            raise TimeoutError
        return remaining

    def note_outage(self) -> None:
        """Raises TimeoutError if the wait is over."""
        self.remaining_seconds()


class ActionDeadline(Deadline):
    """The time that a running server has to act on a request. It starts again after an outage."""

    def note_outage(self) -> None:
        self._start = time.monotonic()


class Outage:
    """Tracks how long the server has been unreachable.

    If `report` is true, the start and end of each outage are printed on stderr, once for all threads of a command.
    """

    def __init__(self, session: Session, deadline: Deadline | None = None, *, report: bool = True) -> None:
        self._session = session
        self._deadline = deadline or Deadline(None)
        self._is_reported = report
        self._since: float | None = None
        self._out_of_date_since: float | None = None

    @property
    def is_ongoing(self) -> bool:
        return self._since is not None

    @contextmanager
    def tolerated(self) -> Iterator[None]:
        """Run one attempt of a loop. If the server is unreachable, pause, and continue after the block.

        The error is raised if the server has never responded to this command, or has been down for too long.
        """
        try:
            yield
        except CliError as error:
            if not is_outage(error) or not self._session.client.server.has_responded:
                raise
            self._session.client.close()
            self._deadline.note_outage()
            if self._since is None:
                self._since = time.monotonic()
                self._report(f"rmctl: {error.message}; retrying", is_down=True)
            elif time.monotonic() - self._since > MAX_OUTAGE_SECONDS:
                raise
            time.sleep(RETRY_SECONDS)

    def await_writes(self, reason: str) -> None:
        """Pause after a response from a server that cannot write. Raises OutOfDate if that lasts, or time is up."""
        now = time.monotonic()
        if self._out_of_date_since is None:
            self._out_of_date_since = now
        error = OutOfDate(reason, hint=self._session.command("doctor"))
        if now - self._out_of_date_since > (MAX_FULL_DISK_SECONDS if reason == DISK_FULL else MAX_OUTAGE_SECONDS):
            raise error
        try:
            self._deadline.note_outage()
        except TimeoutError:
            raise error from None
        time.sleep(RETRY_SECONDS)

    def end(self) -> None:
        """Record that the server has responded."""
        self._out_of_date_since = None
        if self._since is not None:
            self._since = None
            self._report(f"rmctl: {self._session.address} is reachable again", is_down=False)

    def _report(self, text: str, *, is_down: bool) -> None:
        server = self._session.client.server
        was_down, server.is_down = server.is_down, is_down
        if self._is_reported and was_down != is_down:
            print_info(text)


def is_outage(error: CliError) -> bool:
    return isinstance(error, Unreachable) or (isinstance(error, ApiStatusError) and error.code in UNAVAILABLE)


def retry(session: Session, read: Callable[[], T], deadline: Deadline | None = None) -> T:
    """Repeat a read for as long as an outage is tolerated."""
    outage = Outage(session, deadline)
    while True:
        with outage.tolerated():
            result = read()
            outage.end()
            return result
