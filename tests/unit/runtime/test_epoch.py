"""Heartbeat timeouts count from server startup, and restart after every wall clock jump."""

from __future__ import annotations

from rmctl.controllers.runtime.clock_changes import ClockEpoch
from tests.support.fake_environment import Clocked


class Watched(Clocked):
    """A fake clock that also controls monotonic time."""

    passed = 0.0

    def monotonic(self) -> float:
        return self.passed

    def go(self, seconds: float, *, jump: float = 0.0) -> None:
        self.passed += seconds
        self.time += seconds + jump


def test_clock_drift_does_not_reset_the_epoch():
    clock = Watched(1000.0)
    epoch = ClockEpoch(clock, 1000.0)
    seen = []
    for _ in range(100):
        clock.go(10.0, jump=0.05)
        seen.append(epoch.since())
    assert set(seen) == {1000.0}


def test_a_clock_jump_resets_the_epoch():
    clock = Watched(1000.0)
    epoch = ClockEpoch(clock, 1000.0)
    clock.go(10.0, jump=3600.0)
    assert epoch.since() == 4610.0
    clock.go(10.0)
    assert epoch.since() == 4610.0
    clock.go(10.0, jump=-3600.0)
    assert epoch.since() == 1030.0
