"""Collects the volumes that the agent keeps because the server does not know them."""

from __future__ import annotations

import structlog

log = structlog.get_logger()


class UnclaimedVolumes:
    """Each volume is logged and reported once."""

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._unreported: list[str] = []

    def add(self, *names: str) -> None:
        for name in sorted(set(names) - self._seen):
            log.warning("keeping a volume that the server does not know", volume=name)
            self._seen.add(name)
            self._unreported.append(name)

    def take(self) -> list[str]:
        names, self._unreported = self._unreported, []
        return names
