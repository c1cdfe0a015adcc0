"""The components that a server needs only when it shares a PostgreSQL store with other servers."""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import structlog

from rmctl.api.agents.clock_skew import TOLERANCE_SECONDS
from rmctl.api.agents.relay import Relay
from rmctl.api.certificate_authority import Authority
from rmctl.api.listeners import Listener
from rmctl.cli.server import fleet_settings
from rmctl.cli.server.settings import ServerSettings
from rmctl.cli.server.sockets import WILDCARD_ADDRESSES
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.providers.agent_driver import Connections
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.controllers.runtime.membership import Membership
from rmctl.controllers.runtime.periodic import PeriodicTask
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING
from rmctl.resources.kinds.cloud_traits import settings_table
from rmctl.resources.names import Ref
from rmctl.resources.version import VERSION
from rmctl.store import listing, nodes, queue
from rmctl.store.cluster import plaintext_secrets, roster
from rmctl.store.cluster.clock import DatabaseClock
from rmctl.store.cluster.postgres.store import Limits, PostgresStore
from rmctl.store.cluster.roster import ClusterMember
from rmctl.store.cluster.sealed_secrets import SealedSecrets
from rmctl.store.cluster.servers import Server
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Failed, OutOfStep

log = structlog.get_logger("rmctl.secrets")
SECRET_FILES_SECONDS = 30.0
MAX_LOGGED_FILES = 10
PEER_CHECK_SECONDS = 10.0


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
        self._scheduling = DEFAULT_SCHEDULING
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

    def share_clouds(self, fleet: Fleet) -> None:
        """Let the fleet plan with the clouds of all running servers. Call this before the membership starts."""
        own = self._scheduling = fleet.scheduling

        def follow() -> None:
            scheduling = fleet_settings.with_clouds_of(self.membership.members, own)
            if scheduling != fleet.scheduling:
                with fleet.planning():
                    fleet.scheduling = scheduling
                with suppress(Failed):  # waiting jobs also retry by themselves
                    self.store.write(lambda tx: _enqueue_cloud_users(tx, fleet))

        self.membership.on_roster_change = follow

    def advertise(self, listeners: Sequence[Listener], local: Path, authority: Authority | None) -> None:
        """Join the roster, with this server's agent address and settings."""
        address = f"unix:{local}"
        if listeners:
            preferred = max(listeners, key=lambda listener: listener.tls)
            preferred = (
                preferred._replace(host=socket.gethostname()) if preferred.host in WILDCARD_ADDRESSES else preferred
            )
            address = f"tls://{preferred.address}" if preferred.tls else preferred.address
        server, settings = self.membership.server, self._settings
        duties = fleet_settings.duties_of(settings)
        member = ClusterMember(
            server.id,
            server.name,
            f"{socket.gethostname()}:{settings.directory.absolute()}",
            server.version,
            server.started_at,
            address=settings.peer_address or address,
            duties=duties,
            settings=fleet_settings.digests_of(settings, self.secrets.derive),
            regions={
                cloud: region for cloud, region in self._scheduling.regions.items() if settings_table(cloud) in duties
            },
            agent_address=self._scheduling.agents,
            authority=authority.digest if authority else "",
            clock_skew_seconds=self._measure_clock_skew(0),
        )
        self.membership.enroll(member)
        self.store.write(_forget_deleted_nodes)

    def announced_addresses(self) -> dict[str, str]:
        """Return the ID of the server at each address, for agents. It is empty if that server is not running.

        If an older server has the same address, the key is the ID, so that agents still count the server.
        """
        announced: dict[str, str] = {}
        for member in self.membership.members:
            if member.state == "running":
                announced[member.id if announced.get(member.address) else member.address] = member.id
            else:
                announced.setdefault(member.address, "")
        return announced

    async def check_peers(self, relay: Relay) -> None:
        """Tell the roster this server's clock skew and which servers it cannot reach, and wait for the next check."""
        if (own := self.membership.member) is not None:
            peers = [member for member in self.membership.members if member.state == "running" and member.id != own.id]
            problems = await asyncio.gather(*map(relay.find_problem, peers))
            unreachable = {peer.id: problem for peer, problem in zip(peers, problems, strict=True) if problem}
            skew = self._measure_clock_skew(own.clock_skew_seconds)
            self.membership.member = replace(own, unreachable=unreachable, clock_skew_seconds=skew)
        await asyncio.sleep(PEER_CHECK_SECONDS)

    def _measure_clock_skew(self, reported: int) -> int:
        """Keep the `reported` value while it is close, so that jitter does not rewrite the roster."""
        skew = time.time() - self.environment.now()
        if abs(skew) <= TOLERANCE_SECONDS:
            return 0
        return reported if abs(skew - reported) <= TOLERANCE_SECONDS else round(skew)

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


def _enqueue_cloud_users(tx: Tx, fleet: Fleet) -> None:
    pending = (Ref("job", job.stored_name, job.project) for job in fleet.status_index.read(tx).pending_jobs)
    for ref in (*listing.list_refs(tx, "pool"), *pending):
        queue.enqueue(tx, ref)


def _forget_deleted_nodes(tx: Tx) -> None:
    for node in roster.list_dependent(tx):
        if nodes.facts(tx, node) is None:
            roster.set_dependent(tx, node, is_dependent=False)
