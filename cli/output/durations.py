"""Parses the durations that flags accept."""

from __future__ import annotations

import re

from rmctl.cli import messages
from rmctl.cli.errors import UsageError

PART = re.compile(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h|d)", re.ASCII)
SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
MAX_DURATION_SECONDS = 366 * 86400


def parse_duration(text: str, option: str) -> float:
    """Parse `90s`, `10m` or `1h30m` into seconds. Raises UsageError if it is malformed, zero, or over a year."""
    parts = PART.findall(text)
    total = sum(float(number) * SECONDS[unit] for number, unit in parts)
    if "".join(number + unit for number, unit in parts) != text or not 0 < total <= MAX_DURATION_SECONDS:
        raise UsageError(messages.DURATION.format(option=option, text=text))
    return total
