"""Heartbeat timeouts count from server startup, and restart after every wall clock jump."""

from __future__ import annotations

from rmctl.controllers.runtime.clock_changes import ClockEpoch
from tests.support.fake_environment import FakeClock


class MonotonicClock(FakeClock):
    """A fake clock that also controls monotonic time."""

    elapsed = 0.0

    def monotonic(self) -> float:
        return self.elapsed

    def advance(self, seconds: float, *, jump: float = 0.0) -> None:
        self.elapsed += seconds
        self.time += seconds + jump


def test_clock_drift_does_not_reset_the_epoch():
    clock = MonotonicClock(1000.0)
    epoch = ClockEpoch(clock, 1000.0)
    seen = []
    for _ in range(100):
        clock.advance(10.0, jump=0.05)
        seen.append(epoch.since())
    assert set(seen) == {1000.0}


def test_a_clock_jump_resets_the_epoch():
    clock = MonotonicClock(1000.0)
    epoch = ClockEpoch(clock, 1000.0)
    clock.advance(10.0, jump=3600.0)
    assert epoch.since() == 4610.0
    clock.advance(10.0)
    assert epoch.since() == 4610.0
    clock.advance(10.0, jump=-3600.0)
    assert epoch.since() == 1030.0
