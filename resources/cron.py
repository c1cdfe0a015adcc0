"""Five-field cron expressions, and their evaluation in a time zone."""

from __future__ import annotations

from bisect import bisect_left
from datetime import datetime, timedelta
from typing import Annotated
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from cronsim import CronSim, CronSimError
from pydantic import AfterValidator

from rmctl.resources.model import Text

DAY_SECONDS = 86_400
EPOCH = datetime(1970, 1, 1)  # noqa: DTZ001 - the UTC offset is applied explicitly
ANY_DAY = datetime(2000, 1, 1)  # noqa: DTZ001 - whether a schedule ever fires does not depend on the zone


FIELDS = {
    "minute": "0 to 59",
    "hour": "0 to 23",
    "day": "1 to 31",
    "month": "1 to 12 or jan to dec",
    "weekday": "0 to 7 or sun to sat",
}
"""The fields of a cron expression, and the values that each accepts."""
NICKNAMES = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
}


def check_cron(text: str) -> str:
    """Return the expression unchanged, or raise ValueError if it is invalid."""
    problem = _find_problem(text)
    if problem:
        raise ValueError(f'"{text}" is not a valid cron schedule: {problem}')
    return text


def _find_problem(text: str) -> str | None:
    fields = text.split()
    if text.strip().lower() in NICKNAMES:
        return f'use "{NICKNAMES[text.strip().lower()]}" instead'
    if len(fields) != len(FIELDS):  # CronSim would read a sixth field as seconds
        return f"expected five fields: {', '.join(FIELDS)}"
    if _occurs(text):
        return None
    for index, (name, values) in enumerate(FIELDS.items()):
        if not _occurs(" ".join(field if position == index else "*" for position, field in enumerate(fields))):
            forms = "lists (1,3), ascending ranges (1-3) and steps (*/3)"
            return f'{name} "{fields[index]}" is invalid: expected {values}; {forms} are allowed'
    return "no date matches this day, month and weekday"


def _occurs(cron: str) -> bool:
    try:
        next(CronSim(cron, ANY_DAY))
    except (CronSimError, StopIteration):
        return False
    return True


def _check_time_zone(name: str) -> str:
    try:
        ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError):
        raise ValueError(f'"{name}" is not a known time zone; use an IANA name such as Europe/Madrid') from None
    return name


Cron = Annotated[Text, AfterValidator(check_cron)]
TimeZone = Annotated[Text, AfterValidator(_check_time_zone)]


def next_time(cron: str, zone: str, after: float) -> float:
    """Return the first time after `after` that matches the schedule in the time zone, in Unix seconds.

    Daylight saving transitions are handled as in Debian's cron. If the minute and hour are fixed, as in `30 2 * * *`, a
    repeated time fires once, and a skipped time fires at the end of the gap. Otherwise, as in `*/30 * * * *`, the
    schedule fires whenever the local wall clock matches.
    """
    tz = ZoneInfo(zone)
    if any(field.startswith("*") for field in cron.split()[:2]):
        return _next_wall_clock_match(cron, tz, int(after))
    fixed = CronSim(cron, datetime.fromtimestamp(after, tz))
    return next(timestamp for timestamp in (occurrence.timestamp() for occurrence in fixed) if timestamp > after)


def latest_time(cron: str, zone: str, after: float, until: float) -> float | None:
    """Return the last scheduled time in the interval (`after`, `until`], or None.

    The search goes backwards in doubling steps, so a long outage is about as cheap to handle as a short one.
    """
    latest, seconds = None, 60.0
    while latest is None:
        start = max(after, until - seconds)
        first = next_time(cron, zone, start)
        if first <= until:
            latest = first
        elif start <= after:
            return None
        seconds *= 2
    while (later := next_time(cron, zone, latest)) <= until:
        latest = later
    return latest


def _next_wall_clock_match(cron: str, zone: ZoneInfo, after: int) -> float:
    """Return the next matching wall-clock time. The search restarts at each change of the UTC offset."""
    start = after
    offset = _offset(zone, start)
    local_time = EPOCH + timedelta(seconds=start) + offset
    while True:
        candidate = int((next(CronSim(cron, local_time)) - offset - EPOCH).total_seconds())
        change = _next_offset_change(zone, start, candidate)
        if change is None:
            return float(candidate)
        start, offset = change, _offset(zone, change)
        local_time = EPOCH + timedelta(seconds=start - 1) + offset


def _next_offset_change(zone: ZoneInfo, start: int, end: int) -> int | None:
    """Return the first second in (`start`, `end`] at which the UTC offset changes, or None."""
    offset = _offset(zone, start)
    for day in range(start, end, DAY_SECONDS):
        seconds = range(day, min(day + DAY_SECONDS, end) + 1)
        if _offset(zone, seconds[-1]) != offset:
            return seconds[bisect_left(seconds, True, key=lambda at: _offset(zone, at) != offset)]
    return None


def _offset(zone: ZoneInfo, at: int) -> timedelta:
    return datetime.fromtimestamp(at, zone).utcoffset() or timedelta()
