"""The releases, the layouts in which each one runs, and what rmctl must do about them."""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

BUSY, QUIET = 3.0, 0.4
"""Page requests per second."""


class Harm(Enum):
    NONE = auto()
    MINOR = auto()
    """The result is only reported."""
    PARTIAL = auto()
    """The release crashes, or at least two fifths of its responses are 5xx, broken or late."""
    TOTAL = auto()
    """Every request fails."""


class Release(NamedTuple):
    name: str
    harm: Harm
    behaviour: str = "plain"
    """The new version's argument for `app.py`."""
    old_behaviour: str = "plain"
    clients: str = ""
    """The site's clients besides the visitors of its pages, as in `Traffic.start`."""
    has_probe: bool = True


RELEASES = (
    Release("all-500", Harm.TOTAL, "all-500"),
    Release("all-404", Harm.TOTAL, "all-404"),
    Release("two-paths-500", Harm.PARTIAL, "two-paths-500"),
    Release("one-path-500", Harm.MINOR, "one-path-500"),
    Release("hang", Harm.TOTAL, "hang"),
    Release("hang-with-polls", Harm.PARTIAL, "hang", clients="polls"),
    Release("two-paths-hang", Harm.PARTIAL, "two-paths-hang"),
    Release("slow", Harm.PARTIAL, "slow"),
    Release("break-off", Harm.TOTAL, "break-off"),
    Release("reset", Harm.TOTAL, "reset"),
    Release("late-503", Harm.TOTAL, "late-503"),
    Release("crash", Harm.PARTIAL, "crash"),
    Release("late-crash", Harm.MINOR, "late-crash"),
    Release("loopback", Harm.TOTAL, "loopback", has_probe=False),
    Release("moved-port", Harm.TOTAL, "moved-port", has_probe=False),
    Release("plain", Harm.NONE),
    Release("polls", Harm.NONE, clients="polls"),
    Release("new-polls", Harm.NONE, old_behaviour="no-polls", clients="polls"),
    Release("streams", Harm.NONE, clients="streams"),
    Release("leavers", Harm.NONE, clients="leavers"),
    Release("early-413", Harm.NONE, "early-413", clients="uploads"),
    Release("cold-cache", Harm.NONE, "cold-cache"),
    Release("scanner", Harm.NONE, clients="scanner"),
    Release("repeater", Harm.NONE, clients="repeater"),
    Release("slow-start", Harm.NONE, "slow-start", has_probe=False),
)
BEHIND_A_SLOW_EDGE = ("two-paths-500", "late-503", "loopback", "plain")
WITH_A_BACKUP = ("all-500", "all-404", "two-paths-500", "hang", "two-paths-hang", "crash", "moved-port", "plain")


class Case(NamedTuple):
    release: Release
    members: int
    rate: float
    has_slow_edge: bool = False
    has_backup: bool = False
    """Whether the bundle has a backup replica, with `failover`."""

    @property
    def name(self) -> str:
        if self.has_slow_edge:
            return f"{self.release.name}.slow-edge"
        rate = "busy" if self.rate == BUSY else "quiet"
        return f"{self.release.name}.{'backup' if self.has_backup else self.members}.{rate}"

    @property
    def must_fall_back(self) -> bool:
        return self.release.harm is Harm.TOTAL or (self.release.harm is Harm.PARTIAL and self.rate == BUSY)

    def matches(self, selector: str) -> bool:
        """A selector is any of the name's parts, in any order: `hang`, `1.quiet` or `hang.3.busy`."""
        return set(selector.split(".")) <= set(self.name.split("."))


def list_cases() -> list[Case]:
    slow = [Case(release, 1, BUSY, has_slow_edge=True) for release in RELEASES if release.name in BEHIND_A_SLOW_EDGE]
    backups = [Case(release, 1, BUSY, has_backup=True) for release in RELEASES if release.name in WITH_A_BACKUP]
    plain = [Case(release, members, rate) for release in RELEASES for members in (1, 3) for rate in (BUSY, QUIET)]
    return [*plain, *backups, *slow]
