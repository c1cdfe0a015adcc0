"""Instants: unix seconds inside, RFC 3339 with Z outside."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from functools import lru_cache

LAST = 253402214400.0
"""9999-12-31T00:00:00Z: what comes later has no RFC 3339 text in some zone."""
OUTSIDE = "must lie between 1970-01-01T00:00:00Z and 9999-12-31T00:00:00Z"


@lru_cache(1024)
def rfc3339(seconds: float) -> str:
    """Milliseconds are kept; whole seconds are printed without a fraction."""
    whole, milliseconds = divmod(round(seconds * 1000), 1000)
    return f"{_second(whole)}.{milliseconds:03}Z" if milliseconds else f"{_second(whole)}Z"


@lru_cache(256)
def _second(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat().removesuffix("+00:00")


def utc_time(seconds: float) -> str:
    """`14:02:47Z`"""
    return rfc3339(int(seconds))[11:]


def whole_milliseconds(seconds: float) -> float:
    """The instant as it comes back from the wire or the store: in whole milliseconds."""
    return round(seconds * 1000) / 1000


def earliest(times: Iterable[float | None]) -> float | None:
    """The earliest of the times that are set; None if there is none."""
    return min((at for at in times if at is not None), default=None)


def latest(times: Iterable[float | None]) -> float | None:
    """The latest of the times that are set; None if there is none."""
    return max((at for at in times if at is not None), default=None)


def next_after(now: float, times: Iterable[float | None]) -> float | None:
    """The earliest of the times that are later than `now`; None if there is none."""
    return min((at for at in times if at is not None and at > now), default=None)


def instant(value: object) -> float:
    """Unix seconds of a number or an RFC 3339 text with an offset, from 1970 to 9999. Raises ValueError."""
    if isinstance(value, str):
        return _parsed(value)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return timestamp(value)
    if not 0 <= value <= LAST:
        raise ValueError(OUTSIDE)
    return float(value)


def timestamp(value: object) -> float:
    """Unix seconds of an RFC 3339 text with an offset, from 1970 to 9999. Raises ValueError."""
    if not isinstance(value, str):
        raise ValueError("expected an RFC 3339 time such as 2026-01-31T12:00:00Z")
    return _parsed(value)


@lru_cache(1024)
def _parsed(text: str) -> float:
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        raise ValueError("expected an RFC 3339 time such as 2026-01-31T12:00:00Z") from None
    if at.tzinfo is None:
        raise ValueError("expected an RFC 3339 time with an offset, such as 2026-01-31T12:00:00Z")
    try:
        seconds = at.timestamp()
    except (OverflowError, ValueError):
        raise ValueError(OUTSIDE) from None
    if not 0 <= seconds <= LAST:
        raise ValueError(OUTSIDE)
    return seconds
