"""Maintains this server's lease in a shared store, and takes over from servers whose leases have expired."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

import structlog

from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.store.cluster import roster, servers
from rmctl.store.cluster.roster import ClusterMember
from rmctl.store.cluster.servers import LEASE_SECONDS, Server
from rmctl.store.cluster.store import SharedStore
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.errors import Failed

log = structlog.get_logger("rmctl.servers")
RENEW_SECONDS = 2.0
LATE_RENEWAL_SECONDS = RENEW_SECONDS + 0.5
STARTUP_RETENTION_SECONDS = 60.0
"""The minimum retention of commits. A starting server reads them before it has a lease that records its position."""
PROVIDER_DUTIES = {"messages": roster.MAIL, "addresses": roster.AWS}
"""The providers whose effects every server can claim, but may need settings for."""


class Membership:
    """The server's lease. Start it before any other component claims work, and stop it last."""

    def __init__(self, store: SharedStore, environment: Environment, server: Server) -> None:
        self._store = store
        self._environment = environment
        self.server = server
        self._since = self._renewed_at = -math.inf
        """The Unix times at which the lease was last acquired and last renewed."""
        self._checkpoint_at, self._checkpoint, self._trimmable = -math.inf, 0, 0
        """When this server last noted its position in the commit log, that position, and the previous one."""
        self.on_renewal: Callable[[], None] = lambda: None
        self.member: ClusterMember | None = None
        """This server's entry on the roster, once it has enrolled. The next renewal stores a change."""
        self.members: tuple[ClusterMember, ...] = ()
        """The roster as of the last renewal."""
        self.on_roster_change: Callable[[], None] = lambda: None
        self._task = PeriodicTask(environment, "membership", self.renew, RENEW_SECONDS)

    def start(self) -> None:
        self.renew()
        self._task.start()

    def enroll(self, member: ClusterMember) -> None:
        """Join the roster. A server does so once it is listening, so that a failed first start is no lost server."""
        self._store.write(lambda tx: roster.enroll(tx, member))
        self.member, self.server = member, replace(self.server, address=member.address)
        self.renew()

    def stop(self) -> None:
        """Release the lease, so that other servers do not have to wait for it to expire."""
        self._task.stop()
        with suppress(Failed):
            self._store.write(self._leave)

    def leaves_to_others(self, provider: str) -> bool:
        """Return True if this server lacks settings for the provider's effects, and a running server has them."""
        duty = PROVIDER_DUTIES.get(provider)
        configured = [member.id for member in self.members if member.state == "running" and duty in member.duties]
        return bool(configured) and self.server.id not in configured

    def covers(self, instant: float) -> bool:
        """Return True if the lease has been held continuously since `instant`, so claims made then are still valid."""
        return self._since <= instant and self.remaining_seconds() > 0

    def remaining_seconds(self) -> float:
        """Return the time until another server may take over, which is negative once the lease has expired."""
        return self._renewed_at + LEASE_SECONDS - self._environment.now()

    def renew(self) -> None:
        """Renew the lease and take over from expired servers. Raises Failed if the write fails."""
        before, known = self._renewed_at, self.members
        if (now := self._environment.now()) >= self._checkpoint_at + STARTUP_RETENTION_SECONDS:
            self._trimmable = self._checkpoint
            self._checkpoint_at, self._checkpoint = now, self._store.writer.published.number
        (self._since, self._renewed_at, lost), self.members = self._store.write(
            lambda tx: (self._renew(tx), roster.refresh(tx, self.member))
        )
        self.on_renewal()
        if self.members != known:
            self.on_roster_change()
        if -math.inf < before < self._since:
            log.info("reacquired the server lease", seconds_away=round(self._since - before))
        for server in lost:
            log.warning("took over from a lost server", server=server.name)

    def _renew(self, tx: Tx) -> tuple[float, float, tuple[Server, ...]]:
        """Renew the lease. After a lapse, wait before expiring other servers, in case the database itself was down."""
        since = min(self._since, tx.now) if tx.now < self._renewed_at + LEASE_SECONDS else tx.now
        servers.renew(tx, self.server, self._store.writer.published.number)
        if self._renewed_at + LATE_RENEWAL_SECONDS < tx.now < self._renewed_at + LEASE_SECONDS:
            servers.record_stall(tx)
        if tx.now - since < LEASE_SECONDS:
            return since, tx.now, ()
        lost = servers.expire_overdue(tx)
        servers.trim(tx, self._trimmable)
        return since, tx.now, lost

    def _leave(self, tx: Tx) -> None:
        servers.leave(tx)
        if self.member is not None:
            roster.mark_stopped(tx, self.member)
