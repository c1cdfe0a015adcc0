"""Estimates how far an agent's clock is from the server's."""

from __future__ import annotations

from collections import deque

TOLERANCE_SECONDS = 5
SAMPLES = 3
MAX_UNIX_SECONDS = 1e11


class SkewEstimate:
    """Follows one stream. A delayed heartbeat makes the agent's clock seem behind, so the fastest recent one counts."""

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=SAMPLES)
        self._reported: int | None = None

    def update(self, sent_at: float, now: float) -> int | None:
        """Return the seconds by which the agent is ahead if that is news, or None. A time of 0 is unknown."""
        self._samples.append(sent_at - now if 0 < sent_at < MAX_UNIX_SECONDS else 0.0)
        if len(self._samples) < SAMPLES:
            return None
        seconds = round(max(self._samples))
        if abs(seconds) <= TOLERANCE_SECONDS:
            seconds = 0
        if self._reported is not None and abs(seconds - self._reported) <= TOLERANCE_SECONDS:
            return None
        self._reported = seconds
        return seconds
