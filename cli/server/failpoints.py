"""Failpoints for tests: named points at which the server kills itself, selected by the `killAt` setting."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterable, Mapping

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.runtime.driver import EffectDriver, RemoteCheck, Safety
from rmctl.resources.kinds.job import Job
from rmctl.resources.records.effect import ApplyResult, EffectRecord, Observation
from rmctl.store.notifications import EffectDue, EffectFinished, Reserved, ResourceWritten

BY_NOTIFICATION = {Reserved: "after-placement", EffectDue: "after-intent", EffectFinished: "after-receipt"}
"""Maps a notification type to the failpoint that follows its commit."""


def _kill() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class Failpoint:
    """Kills the server at the failpoint `NAME`, or on its Nth hit with `NAME:N`. An empty string disables it."""

    def __init__(self, text: str, kill: Callable[[], None] = _kill) -> None:
        self._name, _, count = text.partition(":")
        self._remaining_hits = int(count or 1)
        self._kill = kill
        self._lock = threading.Lock()

    def reach(self, name: str) -> None:
        if name != self._name:
            return
        with self._lock:
            self._remaining_hits -= 1
            if self._remaining_hits == 0:
                self._kill()

    def committed(self, notifications: Iterable[object]) -> None:
        """Store subscriber, called with each commit's notifications."""
        for notification in notifications:
            name = BY_NOTIFICATION.get(type(notification))
            if name is not None:
                self.reach(name)
            resource = notification.resource if isinstance(notification, ResourceWritten) else None
            if isinstance(resource, Job) and resource.status.move is not None:
                steps = resource.status.move.steps  # one reconcile may pass through several phases
                for step in steps:
                    if step.started_at == steps[-1].started_at:
                        self.reach(f"move-{step.name}")

    def migrated(self) -> None:
        """Called after the last step of a schema migration, before it commits."""
        self.reach("in-schema-migration")

    def wrap(self, driver: EffectDriver) -> EffectDriver:
        return FailpointDriver(driver, self) if self._name else driver


class FailpointDriver:
    """Wraps a driver with failpoints before and after each `apply`."""

    def __init__(self, driver: EffectDriver, point: Failpoint) -> None:
        self._driver = driver
        self._point = point
        self.provider = driver.provider
        self.creates = driver.creates
        self.safe: Mapping[str, Safety] = driver.safe

    def observe(self, effect: EffectRecord, reader: FleetReader) -> Observation | RemoteCheck:
        return self._driver.observe(effect, reader)

    def apply(self, effect: EffectRecord) -> ApplyResult:
        self._point.reach("before-apply")
        result = self._driver.apply(effect)
        self._point.reach("after-apply")
        return result
