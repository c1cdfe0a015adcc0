"""Durations as people write them in flags."""

from __future__ import annotations

import re

from rmctl.cli import messages
from rmctl.cli.errors import UsageProblem

PART = re.compile(r"([0-9]+(?:\.[0-9]+)?)(ms|s|m|h|d)", re.ASCII)
SECONDS = {"ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86400.0}
LONGEST_SECONDS = 366 * 86400


def seconds(text: str, option: str) -> float:
    """`90s`, `10m`, `1h30m` in seconds. Raises UsageProblem for any other text, for zero and for more than a year."""
    found = PART.findall(text)
    total = sum(float(number) * SECONDS[unit] for number, unit in found)
    if "".join(number + unit for number, unit in found) != text or not 0 < total <= LONGEST_SECONDS:
        raise UsageProblem(messages.DURATION.format(option=option, text=text))
    return total
