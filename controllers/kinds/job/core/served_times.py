"""Remembers which of a cron job's scheduled times have had their run, because the clock may pass them again."""

from __future__ import annotations

from rmctl.resources.cron import next_time
from rmctl.resources.kinds.job import Clock, ServedTimes
from rmctl.resources.kinds.job_entry import Schedule

MAX_RANGES = 8
Ranges = tuple[ServedTimes, ...]


def find_end(cron_status: Clock, time: float) -> float | None:
    """Return the end of the served range that contains a scheduled time, or None if that time may still run."""
    run = cron_status.run
    if run is not None and run.time == time and not run.requested:
        return time
    return next((times.last for times in cron_status.served or () if times.first <= time <= times.last), None)


def add(served: Ranges, time: float, schedule: Schedule, now: float) -> Ranges:
    """Add a scheduled time. Beyond `MAX_RANGES`, the oldest gap is closed, unless the clock is in it."""
    ranges: list[ServedTimes] = []
    for times in sorted((*served, ServedTimes(first=time, last=time)), key=lambda times: times.first):
        if ranges and times.first <= next_time(schedule.cron, schedule.time_zone, ranges[-1].last):
            ranges[-1] = _joined(ranges[-1], times)
        else:
            ranges.append(times)
    while len(ranges) > MAX_RANGES:
        index = 1 if ranges[0].last <= now < ranges[1].first else 0
        ranges[index : index + 2] = [_joined(ranges[index], ranges[index + 1])]
    return tuple(ranges)


def for_new_timetable(cron_status: Clock, now: float) -> Ranges:
    """A range that reaches into the future would also cover the new timetable's times, so only its runs remain."""
    past = [
        ServedTimes(first=times.first, last=min(times.last, now))
        for times in cron_status.served or ()
        if times.first <= now
    ]
    ahead = sorted(run.time for run in cron_status.runs if run.time > now and run.started_at is not None)
    return (*past, *(ServedTimes(first=time, last=time) for time in ahead))


def _joined(earlier: ServedTimes, later: ServedTimes) -> ServedTimes:
    return ServedTimes(first=earlier.first, last=max(earlier.last, later.last))
