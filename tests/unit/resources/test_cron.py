"""Cron schedule validation and next run times, including across daylight saving time transitions."""

from __future__ import annotations

from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim

from rmctl.resources.cron import check_cron, next_time

MINUTE, HOUR, DAY = 60, 3600, 86_400
DST_TRANSITIONS = {
    "Europe/Madrid": ("2026-03-29T01:00:00+00:00", "2026-10-25T01:00:00+00:00"),
    "Australia/Lord_Howe": ("2026-04-04T15:00:00+00:00", "2026-10-03T15:30:00+00:00"),
    "America/Havana": ("2026-03-08T05:00:00+00:00", "2026-11-01T05:00:00+00:00"),
    "America/Santiago": ("2026-04-05T03:00:00+00:00", "2026-09-06T04:00:00+00:00"),
}
"""Zones with one-hour, half-hour and midnight DST transitions."""
FIXED = ("30 2 * * *", "0 2,3 * * *", "15 0 * * *", "45 1 * * *", "0-59/20 1 * * *", "0 0 * * *", "30 23 * * *")
WILDCARD = ("*/30 * * * *", "*/10 2 * * *", "0 * * * *", "*/20 0 * * *", "5 */2 * * *", "*/15 23 * * *")


def times_of(cron: str, zone: str, start: int, end: int) -> list[int]:
    """Returns every run time of a schedule by checking each minute. `start` must be on a minute boundary."""
    fields = CronSim(cron, datetime(2000, 1, 1))  # noqa: DTZ001
    times, latest = [], datetime.fromtimestamp(start, ZoneInfo(zone)).replace(tzinfo=None)
    for at in range(start, end, MINUTE):
        local = datetime.fromtimestamp(at, ZoneInfo(zone)).replace(tzinfo=None, fold=0)
        new = [latest + timedelta(minutes=n + 1) for n in range((local - latest) // timedelta(minutes=1))]
        latest = max(latest, local)
        candidates = new if cron in FIXED else [local]
        if any(candidate.minute in fields.minutes and candidate.hour in fields.hours for candidate in candidates):
            times.append(at)
    return times


@pytest.mark.req("T53")
@pytest.mark.parametrize("cron", [*FIXED, *WILDCARD])
@pytest.mark.parametrize(
    ("zone", "change"), [(zone, change) for zone, both in DST_TRANSITIONS.items() for change in both]
)
@pytest.mark.slow
def test_the_next_run_time_matches_a_brute_force_search_around_a_dst_transition(
    zone: str, change: str, cron: str
) -> None:
    moment = int(datetime.fromisoformat(change).timestamp())
    times = times_of(cron, zone, moment - 4 * HOUR, moment + 2 * DAY)
    for now in range(moment - 3 * HOUR, moment + 4 * HOUR, 10 * MINUTE):
        assert next_time(cron, zone, now) == next(at for at in times if at > now)


@pytest.mark.req("T53")
def test_a_run_is_not_due_twice_in_the_repeated_hour() -> None:
    now = datetime.fromisoformat("2026-10-25T02:10:00+01:00").timestamp()
    assert next_time("30 2 * * *", "Europe/Madrid", now) == datetime.fromisoformat("2026-10-26T02:30+01:00").timestamp()


def test_a_rare_run_time_is_found_across_many_dst_transitions() -> None:
    now = datetime.fromisoformat("2026-03-01T12:00:00+01:00").timestamp()
    leap_day = datetime.fromisoformat("2028-02-29T00:00:00+01:00").timestamp()
    assert next_time("*/30 0 29 2 *", "Europe/Madrid", now) == leap_day


@pytest.mark.parametrize(
    ("cron", "problem"),
    [
        ("60 3 * * *", 'minute "60" is invalid: expected 0 to 59'),
        ("0 25 * * *", 'hour "25" is invalid: expected 0 to 23'),
        ("0 22-2 * * *", 'hour "22-2" is invalid: expected 0 to 23'),
        ("0 3 0 * *", 'day "0" is invalid: expected 1 to 31'),
        ("0 3 * 13 *", 'month "13" is invalid: expected 1 to 12 or jan to dec'),
        ("0 3 * * 8", 'weekday "8" is invalid: expected 0 to 7 or sun to sat'),
    ],
)
def test_an_invalid_field_is_reported_with_its_allowed_values(cron: str, problem: str) -> None:
    with pytest.raises(ValueError, match="is not a valid cron schedule") as caught:
        check_cron(cron)
    forms = "; lists (1,3), ascending ranges (1-3) and steps (*/3) are allowed"
    assert str(caught.value) == f'"{cron}" is not a valid cron schedule: {problem}{forms}'


@pytest.mark.parametrize(
    ("cron", "problem"),
    [
        ("@daily", 'use "0 0 * * *" instead'),
        ("@Hourly", 'use "0 * * * *" instead'),
        ("@reboot", "expected five fields: minute, hour, day, month, weekday"),
        ("0 0 3 * * *", "expected five fields: minute, hour, day, month, weekday"),
        ("0 0 31 2 *", "no date matches this day, month and weekday"),
    ],
)
def test_an_invalid_schedule_is_rejected_with_a_hint(cron: str, problem: str) -> None:
    with pytest.raises(ValueError, match="is not a valid cron schedule") as caught:
        check_cron(cron)
    assert str(caught.value) == f'"{cron}" is not a valid cron schedule: {problem}'
