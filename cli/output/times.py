"""Reads and shows points in time in the user's time zone. The API uses UTC."""

from __future__ import annotations

import re
import time
from contextlib import suppress

from rmctl.cli.errors import UsageError
from rmctl.cli.output.time_syntax import start_time
from rmctl.resources.instants import rfc3339, timestamp

UTC_TIME = re.compile(r"`rmctl [^`]*`|(?<!\")[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(?:\.[0-9]+)?Z")
"""Also matches commands, and skips a quoted value, since neither is to be converted."""


def parse_time(text: str, option: str, now: float) -> str:
    """Convert a local time, as `sbatch --begin` takes it, to RFC 3339. That form is passed on. Raises UsageError."""
    with suppress(ValueError):
        timestamp(text)
        return text
    try:
        return rfc3339(int(start_time(text, now)))
    except ValueError:
        examples = '22:00, "2027-01-05 09:00" or now+2hours, or an RFC 3339 time such as 2027-01-05T09:00:00Z'
        raise UsageError(f'{option} "{text}": expected a local time such as {examples}') from None


def local_time(at: float) -> str:
    local = time.localtime(at)
    return time.strftime("%Y-%m-%d %H:%M:%S %Z" if local.tm_sec else "%Y-%m-%d %H:%M %Z", local)


def with_local_times(text: str) -> str:
    """A command in backticks is left as it is, so that it can still be pasted."""
    return UTC_TIME.sub(_localize, text)


def _localize(match: re.Match[str]) -> str:
    if match[0].startswith("`"):
        return match[0]
    try:
        return local_time(timestamp(match[0]))
    except (ValueError, OverflowError):  # an error may quote an invalid time
        return match[0]
