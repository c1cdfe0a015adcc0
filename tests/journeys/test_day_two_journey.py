"""The second day: configure, extend, restore and shrink a fleet from the laptop."""

from __future__ import annotations

from tests.support.journeys import MARKS, a_journey

pytestmark = MARKS


def test_day_two() -> None:
    with a_journey("a") as journey:
        output = journey.follow("systemd.md", "Production setup", {" root@b root@c --edge a --docker": ""})
        assert "agent ready as node/a" in output
