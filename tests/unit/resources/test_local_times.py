"""Human-readable formatting of local times."""

from __future__ import annotations

from datetime import datetime

import pytest

from rmctl.resources.records.local_times import format_local_time, format_local_times


def at(text: str) -> float:
    return datetime.fromisoformat(text).timestamp()


@pytest.mark.parametrize(
    ("time", "zone", "expected"),
    [
        ("2026-12-24T14:15:00Z", "UTC", "14:15"),
        ("2026-12-24T14:15:00Z", "Europe/Madrid", "15:15 Europe/Madrid"),
        ("2026-12-25T03:00:00Z", "UTC", "tomorrow 03:00"),
        ("2026-12-24T23:30:00Z", "Europe/Madrid", "tomorrow 00:30 Europe/Madrid"),
        ("2026-12-23T03:00:00Z", "UTC", "Wed 23 Dec 03:00"),
        ("2027-01-04T03:00:00Z", "UTC", "Mon 4 Jan 03:00"),
        ("2028-02-29T00:00:00Z", "UTC", "Tue 29 Feb 2028 00:00"),
    ],
)
def test_a_time_uses_the_shortest_unambiguous_format(time: str, zone: str, expected: str) -> None:
    assert format_local_time(at(time), at("2026-12-24T14:00:00Z"), zone) == expected


def test_listed_times_are_grouped_by_hour_or_by_day() -> None:
    nights = [at(f"2026-12-{day}T03:00:00Z") for day in (30, 31)] + [at("2027-01-01T03:00:00Z")]
    assert format_local_times(nights, "UTC") == "03:00 on Wed 30, Thu 31 Dec, Fri 1 Jan (UTC)"
    quarters = [at(f"2026-12-{time}:00Z") for time in ("24T19:45", "25T05:00", "25T05:15")]
    assert (
        format_local_times(quarters, "Europe/Madrid")
        == "20:45 on Thu 24 Dec, 06:00, 06:15 on Fri 25 Dec (Europe/Madrid)"
    )
