"""Adapts a server's messages to whoever reads them. Machine-readable output never passes through here."""

from __future__ import annotations

import time


def for_reader(message: str, *, is_member: bool) -> str:
    """The imports are deferred, because `get` must start quickly."""
    if is_member:
        from rmctl.resources.permitted_commands import for_member

        message = for_member(message)
    if time.timezone or time.altzone:  # in UTC, a time already names the reader's zone
        from rmctl.cli.output.times import with_local_times

        message = with_local_times(message)
    return message
