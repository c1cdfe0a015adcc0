"""Keeps the lease of this server in a shared store, and takes over from servers whose lease is over."""

from __future__ import annotations

import math
from contextlib import suppress

import structlog

from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.store.cluster import servers
from rmctl.store.cluster.servers import LEASE_SECONDS, Server
from rmctl.store.cluster.store import SharedStore
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.errors import Failed

log = structlog.get_logger("rmctl.servers")
RENEW_SECONDS = 2.0


class Membership:
    """Started before any other part of a server claims work, and stopped after all of them."""

    def __init__(self, store: SharedStore, environment: Environment, server: Server) -> None:
        self._store = store
        self._environment = environment
        self.server = server
        self._since = self._renewed_at = -math.inf
        """Since when the lease has had no gap, and when it was last renewed; in unix seconds."""
        self._task = PeriodicTask(environment, "membership", self.renew, RENEW_SECONDS)

    def start(self) -> None:
        self.renew()
        self._task.start()

    def stop(self) -> None:
        """Give up the lease, so that the others need not wait for its end."""
        self._task.stop()
        with suppress(Failed):
            self._store.write(servers.leave)

    def covers(self, instant: float) -> bool:
        """Whether the lease has lasted from that instant until now: a claim of that time is still valid."""
        return self._since <= instant and self._environment.now() < self._renewed_at + LEASE_SECONDS

    def renew(self) -> None:
        """Raises Failed."""
        before = self._renewed_at
        self._since, self._renewed_at, lost = self._store.write(self._renew)
        if -math.inf < before < self._since:
            log.info("this server has its lease again", seconds_away=round(self._since - before))
        for server in lost:
            log.warning("took over from a lost server", server=server.name)

    def _renew(self, tx: Tx) -> tuple[float, float, tuple[Server, ...]]:
        """After a gap in its own lease a server judges nobody for a while: the database may have been down for all."""
        since = min(self._since, tx.now) if tx.now < self._renewed_at + LEASE_SECONDS else tx.now
        servers.renew(tx, self.server, self._store.writer.published.number)
        if tx.now - since < LEASE_SECONDS:
            return since, tx.now, ()
        lost = servers.expire_overdue(tx)
        servers.trim(tx)
        return since, tx.now, lost
