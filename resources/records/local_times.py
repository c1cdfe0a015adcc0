"""Human-readable times in a given time zone."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import groupby
from zoneinfo import ZoneInfo

DAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")
MONTHS = ("Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec")


def format_local_time(at: float, now: float, zone: str) -> str:
    """Format a time relative to today: `14:15`, `tomorrow 03:00`, `Mon 28 Dec 03:00` or `Thu 29 Feb 2028 00:00`.

    The zone name is appended unless it is UTC.
    """
    tz, suffix = ZoneInfo(zone), "" if zone == "UTC" else f" {zone}"
    local, today = datetime.fromtimestamp(at, tz), datetime.fromtimestamp(now, tz)
    if local.date() == today.date():
        return f"{local:%H:%M}{suffix}"
    if local.date() == today.date() + timedelta(days=1):
        return f"tomorrow {local:%H:%M}{suffix}"
    year = "" if local.year == today.year or abs(at - now) < 180 * 86_400 else f" {local.year}"
    return f"{_day(local)} {_month(local)}{year} {local:%H:%M}{suffix}"


def format_local_times(times: Sequence[float], zone: str) -> str:
    """Format several times compactly, grouped by time of day if they all share one, and otherwise by day.

    Examples: `03:00 on Thu 24, Fri 25, Sat 26 Dec (UTC)`, or `20:45 on Thu 24 Dec, 06:00, 06:15 on Fri 25 Dec (UTC)`.
    """
    tz = ZoneInfo(zone)
    local_times = [datetime.fromtimestamp(at, tz) for at in times]
    if len({f"{at:%H:%M}" for at in local_times}) == 1:
        months = [f"{', '.join(map(_day, days))} {month}" for month, days in groupby(local_times, _month)]
        return f"{local_times[0]:%H:%M} on {', '.join(months)} ({zone})"
    days = [
        f"{', '.join(f'{at:%H:%M}' for at in hours)} on {day}"
        for day, hours in groupby(local_times, lambda at: f"{_day(at)} {_month(at)}")
    ]
    return f"{', '.join(days)} ({zone})"


def _day(at: datetime) -> str:
    return f"{DAYS[at.weekday()]} {at.day}"


def _month(at: datetime) -> str:
    return MONTHS[at.month - 1]
