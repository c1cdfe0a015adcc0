"""Human-readable durations and ages."""

from __future__ import annotations

from itertools import pairwise

MINUTE, HOUR, DAY = 60, 3600, 86400
UNITS = (("d", DAY), ("h", HOUR), ("m", MINUTE), ("s", 1))


def format_duration(seconds: float) -> str:
    """Format a duration with at most two units: `12ms`, `2.5s`, `36s`, `6m04s`, `3h12m`, `2d`.

    Rounds down, so a timeout never appears to have expired early. Negative durations are shown as `0s`.
    """
    if 0 < seconds < 0.1:
        return f"{int(seconds * 1000)}ms"
    if 0 < seconds < 10:
        return f"{int(seconds * 10) / 10:g}s"
    whole = max(0, int(seconds))
    for (unit, size), (next_unit, next_size) in pairwise(UNITS):
        if whole >= size:
            rest = whole % size // next_size
            return f"{whole // size}{unit}{rest:02d}{next_unit}" if rest else f"{whole // size}{unit}"
    return f"{whole}s"


def format_age(seconds: float) -> str:
    """Format an age for a table column, using only its largest unit: `41s`, `6m`, `3h`, `12d`."""
    whole = max(0, int(seconds))
    unit, size = next(((unit, size) for unit, size in UNITS if whole >= size), ("s", 1))
    return f"{whole // size}{unit}"
