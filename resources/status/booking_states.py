"""Words for the state of a calendar entry, shared by the terminal and the web UI."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.durations import format_age
from rmctl.resources.instants import rfc3339

if TYPE_CHECKING:
    from rmctl.resources.records.workload import BookingRow

MIN_UNUSED_SECONDS = 60.0
"""A shorter time is only the pause between two jobs."""


def describe_booking(row: BookingRow) -> str:
    """Say what has failed and for how long the booking has been unused, or return "" if all is well."""
    parts = [row["fault"]] if "fault" in row else []
    if row.get("unusedSeconds", 0.0) >= MIN_UNUSED_SECONDS or "releasesAt" in row:
        parts.append(f"unused for {format_age(row.get('unusedSeconds', 0.0))}")
    if "releasesAt" in row:
        parts.append(f"will be released at {rfc3339(int(row['releasesAt']))}")
    return "; ".join(parts)
