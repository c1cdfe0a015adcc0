"""Time zone support for cron schedules."""

from __future__ import annotations

import zoneinfo

from rmctl.resources.cron import next_time


def test_schedules_work_without_a_system_time_zone_database() -> None:
    """Minimal container images lack tzdata. 03:00 in Madrid on 2 January 1970 was 02:00 UTC."""
    zoneinfo.reset_tzpath(to=())
    zoneinfo.ZoneInfo.clear_cache()
    try:
        assert next_time("0 3 * * *", "Europe/Madrid", 86_400.0) == 86_400.0 + 2 * 3600
    finally:
        zoneinfo.reset_tzpath()
        zoneinfo.ZoneInfo.clear_cache()
