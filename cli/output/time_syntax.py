"""Parses the points in time that `sbatch --begin`, `sacct --starttime`, `reserve` and `drain --at` take."""

from __future__ import annotations

import re
from datetime import datetime, timedelta

EXPECTED = "expected now+N or now-N[minutes|hours|days|weeks], HH:MM[:SS], YYYY-MM-DD[THH:MM[:SS]], noon or tomorrow"
UNIT_SECONDS = {"seconds": 1, "minutes": 60, "hours": 3600, "days": 86400, "weeks": 7 * 86400}
NAMED_TIMES = {"midnight": "0:00", "elevenses": "11:00", "noon": "12:00", "fika": "15:00", "teatime": "16:00"}
NAMED_DAYS = {"today": 0, "tomorrow": 1}
RELATIVE = r"now(?:([-+][0-9]{1,9}) ?([a-z]*))?"
CLOCK = r"(?:^|[-t ])([0-9]{1,2})(?::([0-9]{2})(?::([0-9]{2}))?|(?= ?[ap]m)) ?([ap]m)?$"
DATES = (
    r"(?P<year>[0-9]{4})-(?P<month>[0-9]{1,2})-(?P<day>[0-9]{1,2})",
    r"(?P<month>[0-9]{1,2})[/.](?P<day>[0-9]{1,2})(?:[/.](?P<year>[0-9]{2}))?",
    r"(?P<month>[0-9]{2})(?P<day>[0-9]{2})(?P<year>[0-9]{2})?",
)


def start_time(text: str, now: float, *, is_past: bool = False) -> float:
    """Return Unix seconds. A local time of day, or a date without a year, means its next occurrence.

    With `is_past`, a time of day is today's, and a date without a year is in the last twelve months.
    """
    text = re.sub("|".join(NAMED_TIMES), lambda name: NAMED_TIMES[name[0]], text.strip().lower())
    if relative := re.fullmatch(RELATIVE, text):
        unit = relative[2] or "seconds"
        seconds = next((seconds for name, seconds in UNIT_SECONDS.items() if name.startswith(unit)), None)
        if seconds is None or abs(offset := int(relative[1] or 0) * seconds) > 10**9:
            raise ValueError(EXPECTED)
        return now + offset
    try:
        return _local_time(text, datetime.fromtimestamp(int(now)), is_past=is_past).timestamp()  # noqa: DTZ006
    except (ValueError, OverflowError):
        raise ValueError(EXPECTED) from None


def _local_time(text: str, now: datetime, *, is_past: bool) -> datetime:
    day, moment = text, now.replace(hour=0, minute=0, second=0)
    if clock := re.search(CLOCK, text):
        hour = int(clock[1])
        if clock[4] and hour <= 12:
            hour = hour % 12 + (12 if clock[4] == "pm" else 0)
        day, moment = (
            text[: clock.start()],
            now.replace(hour=hour, minute=int(clock[2] or 0), second=int(clock[3] or 0)),
        )
        if not day:
            return moment if is_past or moment >= now else moment + timedelta(days=1)
    if day in NAMED_DAYS:
        return moment + timedelta(days=NAMED_DAYS[day])
    date = next(filter(None, (re.fullmatch(pattern, day) for pattern in DATES)), None)
    if date is None:
        raise ValueError(day)
    year = int(date["year"] or now.year)
    year += 2000 if year < 100 else 0
    moment = moment.replace(year=year, month=int(date["month"]), day=int(date["day"]))
    if is_past:
        return moment if date["year"] or moment.month <= now.month else moment.replace(year=year - 1)
    return moment if date["year"] or moment >= now else moment.replace(year=year + 1)
