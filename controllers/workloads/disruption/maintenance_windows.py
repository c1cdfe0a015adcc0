"""When a pool's `disruption.windows` allow moves."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.resources.cron import next_time
from rmctl.resources.kinds.pool import Window


def next_opening(windows: Sequence[Window], now: float) -> float | None:
    """Return when the next window opens, or None if a window is open now or none are configured."""
    if not windows or any(_is_open(window, now) for window in windows):
        return None
    return min(next_time(window.cron, window.time_zone, now) for window in windows)


def next_launch(windows: Sequence[Window], now: float, boot_seconds: float) -> float | None:
    """Return when to launch an instance that jobs will move to, or None for now.

    If the next window would close before the instance has booted, that is ahead of the window.
    """
    opening = next_opening(windows, now)
    if opening is None or next_opening(windows, opening + boot_seconds) is None:
        return opening
    return opening - boot_seconds if now < opening - boot_seconds else None


def _is_open(window: Window, now: float) -> bool:
    return next_time(window.cron, window.time_zone, now - window.duration_seconds) <= now
