"""Connects the fleet view to the runtime."""

from __future__ import annotations

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.fleet.waker import Waker
from rmctl.resources.canonical_json import Document
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment


class FleetDomain:
    def __init__(self, fleet: Fleet, environment: Environment) -> None:
        self._fleet = fleet
        self.trigger = Waker(fleet, environment)

    @property
    def max_attempts(self) -> int:
        return self._fleet.scheduling.max_attempts

    def reader(self, tx: Tx, server_started_at: float) -> FleetReader:
        return FleetReader(tx, self._fleet, server_started_at)

    def seen(self) -> Document:
        return self._fleet.seen()
