"""The components that a server needs only when it shares a PostgreSQL store with other servers."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import structlog

from rmctl.api.agents.relay import Relay
from rmctl.api.certificate_authority import Authority
from rmctl.api.listeners import Listener
from rmctl.cli.server.settings import ServerSettings
from rmctl.cli.server.sockets import WILDCARD_ADDRESSES
from rmctl.controllers.providers.agent_driver import Connections
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.controllers.runtime.membership import Membership
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.resources.version import VERSION
from rmctl.store.cluster import plaintext_secrets
from rmctl.store.cluster.clock import DatabaseClock
from rmctl.store.cluster.postgres.store import Limits, PostgresStore
from rmctl.store.cluster.sealed_secrets import SealedSecrets
from rmctl.store.cluster.servers import Server
from rmctl.store.errors import OutOfStep

log = structlog.get_logger("rmctl.secrets")
SECRET_FILES_SECONDS = 30.0
MAX_LOGGED_FILES = 10


class DatabaseTime(Threads):
    """The production environment, using the database's clock."""

    def __init__(self) -> None:
        super().__init__()
        self.clock = DatabaseClock(time.monotonic, time.time())

    def now(self) -> float:
        return self.clock.now()


class Cluster:
    """This server's store, secrets and cluster membership. The constructor opens the store and may raise Refused."""

    def __init__(self, settings: ServerSettings, stop: Callable[[], None]) -> None:
        """`stop` is called, from any thread, if the server cannot continue. `failure` then holds the cause."""
        directory = settings.directory.absolute()
        self._settings = settings
        self._stop = stop
        self.failure: OutOfStep | None = None
        self.environment = DatabaseTime()
        limits = Limits(settings.store_timeout_seconds, settings.store_connections)
        clock = self.environment.clock
        self.store = PostgresStore.connect(settings.store, directory, self.environment, WATCHES, clock, limits=limits)
        self.store.on_out_of_step = self._fail
        self.secrets = SealedSecrets(self.store, directory / "secrets", self.environment.token)
        self.store.write(self.secrets.join)
        self._secret_files: list[Path] = []
        self._cleanup = PeriodicTask(self.environment, "secret-files", self._remove_secret_files, SECRET_FILES_SECONDS)
        self._remove_secret_files()
        if self._secret_files:  # any server may set or delete their secrets later
            self._cleanup.start()
        server = Server(self.store.server, settings.name or socket.gethostname(), "", VERSION, self.environment.now())
        self.membership = Membership(self.store, self.environment, server)

    def relay(self, connections: Connections, authority: Authority | None) -> Relay:
        return Relay(self.store, connections, self.secrets.derive("\0relay"), authority.pem if authority else None)

    def advertise(self, listeners: Sequence[Listener], local: Path) -> None:
        """Publish this server's agent address to the other servers."""
        address = f"unix:{local}"
        if listeners:
            preferred = max(listeners, key=lambda listener: listener.tls)
            preferred = (
                preferred._replace(host=socket.gethostname()) if preferred.host in WILDCARD_ADDRESSES else preferred
            )
            address = f"tls://{preferred.address}" if preferred.tls else preferred.address
        self.membership.server = replace(self.membership.server, address=self._settings.peer_address or address)
        self.membership.renew()

    def leave(self) -> None:
        self._cleanup.stop()
        self.membership.stop()

    def _remove_secret_files(self) -> None:
        with self.store.read() as tx:
            remaining = plaintext_secrets.remove_superseded(tx, self._settings.directory.absolute())
        if remaining and remaining != self._secret_files:
            log.warning(
                "plain-text secret files remain, because they may be the only copy or cannot be removed; "
                "check secrets/key, then set those secrets again or delete the files",
                count=len(remaining),
                files=[str(path) for path in remaining[:MAX_LOGGED_FILES]],
            )
        self._secret_files = remaining

    def _fail(self, error: OutOfStep) -> None:
        self.failure = error
        self._stop()
