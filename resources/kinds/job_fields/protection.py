"""Protection, which holds off a job's drains, moves, updates and preemption until a given time."""

from __future__ import annotations

from typing import Any

from rmctl.resources.durations import HOUR
from rmctl.resources.instants import timestamp, whole_milliseconds
from rmctl.resources.model import Frozen, Instant
from rmctl.resources.quoting import quoted
from rmctl.resources.records.clock_jump import ClockJump
from rmctl.resources.resource import ManagedResource

PROTECTED_UNTIL = "rmctl/protected-until"
"""The annotation of a protected bundle or job. Its value is an RFC 3339 time."""
MAX_PROTECTION_DAYS = 7


class Protection(Frozen):
    """A protection that is in force."""

    until: Instant
    """When it ends."""
    by: str
    """The resource that has the annotation: the job itself, or its bundle."""

    def despite(self, jump: ClockJump | None) -> Protection:
        """Return the protection with its end postponed, so that a jump of the clock does not shorten it."""
        return self if jump is None else Protection(until=whole_milliseconds(jump.postponed(self.until)), by=self.by)


def protection_of(resource: ManagedResource[Any, Any]) -> Protection | None:
    """Return the resource's own protection, even if it has ended. An earlier release may have stored any text."""
    if (text := resource.annotations.get(PROTECTED_UNTIL)) is None:
        return None
    try:
        return Protection(until=whole_milliseconds(timestamp(text)), by=str(resource.ref))
    except ValueError:
        return None


def protection_problem(kind: str, text: str, now: float) -> str | None:
    """Return why the annotation cannot be set, or None. A past time is harmless, and backups may contain one."""
    if kind not in ("bundle", "job"):
        return f"only bundles and jobs can be protected, not a {kind}"
    try:
        is_too_late = timestamp(text) > now + MAX_PROTECTION_DAYS * 24 * HOUR + 60  # the client's clock may be ahead
    except ValueError as error:
        return f"{quoted(text)}: {error}"
    return f"{quoted(text)}: must be at most {MAX_PROTECTION_DAYS} days from now" if is_too_late else None
