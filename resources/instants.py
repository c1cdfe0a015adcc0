"""Timestamps, held as Unix seconds internally and formatted as RFC 3339 UTC externally."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from functools import lru_cache

MAX_TIMESTAMP = 253402214400.0
"""9999-12-31T00:00:00Z. Later times cannot be written as RFC 3339 in every time zone."""
OUT_OF_RANGE = "must be between 1970-01-01T00:00:00Z and 9999-12-31T00:00:00Z"


@lru_cache(1024)
def rfc3339(seconds: float) -> str:
    """Format a time with millisecond precision, omitting the fraction for whole seconds."""
    whole, milliseconds = divmod(round(seconds * 1000), 1000)
    return f"{_second(whole)}.{milliseconds:03}Z" if milliseconds else f"{_second(whole)}Z"


def rfc3339_milliseconds(seconds: float) -> str:
    """Like `rfc3339`, but always with the fraction, so that times align and sort as text."""
    whole, milliseconds = divmod(round(seconds * 1000), 1000)
    return f"{_second(whole)}.{milliseconds:03}Z"


@lru_cache(256)
def _second(seconds: int) -> str:
    return datetime.fromtimestamp(seconds, UTC).isoformat().removesuffix("+00:00")


def utc_time(seconds: float) -> str:
    """Format the UTC time of day, such as `14:02:47Z`."""
    return rfc3339(int(seconds))[11:]


def whole_milliseconds(seconds: float) -> float:
    """Round a time to whole milliseconds, as a round trip through the API or the store does."""
    return round(seconds * 1000) / 1000


def earliest(times: Iterable[float | None]) -> float | None:
    """Return the earliest time, ignoring None values, or None if there are no times."""
    known = [at for at in times if at is not None]
    return min(known) if known else None


def latest(times: Iterable[float | None]) -> float | None:
    """Return the latest time, ignoring None values, or None if there are no times."""
    known = [at for at in times if at is not None]
    return max(known) if known else None


def next_after(now: float, times: Iterable[float | None]) -> float | None:
    """Return the earliest time after `now`, or None."""
    return min((at for at in times if at is not None and at > now), default=None)


def instant(value: object) -> float:
    """Parse a number or an RFC 3339 string with an offset into Unix seconds. Raises ValueError outside 1970 to 9999."""
    if isinstance(value, str):
        return _parsed(value)
    if isinstance(value, bool) or not isinstance(value, int | float):
        return timestamp(value)
    if not 0 <= value <= MAX_TIMESTAMP:
        raise ValueError(OUT_OF_RANGE)
    return float(value)


def timestamp(value: object) -> float:
    """Parse an RFC 3339 string with an offset into Unix seconds. Raises ValueError outside 1970 to 9999."""
    if not isinstance(value, str):
        raise ValueError("expected an RFC 3339 time such as 2026-01-31T12:00:00Z")
    return _parsed(value)


@lru_cache(1024)
def _parsed(text: str) -> float:
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        raise ValueError("expected an RFC 3339 time such as 2026-01-31T12:00:00Z") from None
    if parsed.tzinfo is None:
        raise ValueError("expected an RFC 3339 time with an offset, such as 2026-01-31T12:00:00Z")
    try:
        seconds = parsed.timestamp()
    except (OverflowError, ValueError):
        raise ValueError(OUT_OF_RANGE) from None
    if not 0 <= seconds <= MAX_TIMESTAMP:
        raise ValueError(OUT_OF_RANGE)
    return seconds


def is_new(requested_at: float | None, handled_at: float | None) -> bool:
    """Return True if a request has been made since the last one that was acted on."""
    if requested_at is None or handled_at is None:
        return requested_at is not None
    return whole_milliseconds(requested_at) > whole_milliseconds(handled_at)  # the precision of a stored status
