"""The store implementation for PostgreSQL."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg
from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError

from rmctl.store import changes
from rmctl.store.cluster.clock import DatabaseClock
from rmctl.store.cluster.health import TIMEOUT_SECONDS, WriterHealth
from rmctl.store.cluster.postgres import schema
from rmctl.store.cluster.postgres.connection import CHANNEL, PostgresConnection
from rmctl.store.cluster.postgres.driver import LockTimedOut, Unavailable
from rmctl.store.cluster.postgres.engine import engine_for
from rmctl.store.cluster.postgres.hosts import Hosts
from rmctl.store.cluster.postgres.pool import Pool
from rmctl.store.cluster.postgres.url import describe
from rmctl.store.cluster.store import POLL_SECONDS, SharedStore
from rmctl.store.db.engine import DATABASE
from rmctl.store.db.lock import DirectoryLock, lock_directory
from rmctl.store.db.schema import Schema, ensure_store_id
from rmctl.store.db.transaction import Tx, WatchTable, describe_error, translate_error
from rmctl.store.environment import Environment
from rmctl.store.errors import Refused

ERRORS = (DBAPIError, psycopg.Error)
RESERVED_CONNECTIONS = 3
"""One connection each for writing, listening for other servers' commits, and flushing those commits for readers."""


@dataclass(frozen=True)
class Limits:
    timeout_seconds: float = TIMEOUT_SECONDS
    connections: int = 10


class OpenSnapshot(threading.local):
    """The snapshot that the calling thread is reading, and the number of its last commit."""

    connection: PostgresConnection | None = None
    head = 0


class PostgresStore(SharedStore):
    """A store in PostgreSQL. The data directory holds only this server's sockets and keys."""

    def __init__(
        self,
        url: str,
        engine: Engine,
        environment: Environment,
        watches: WatchTable,
        *,
        hosts: Hosts,
        clock: DatabaseClock,
        lock: DirectoryLock,
        limits: Limits,
    ) -> None:
        self.url = url
        self._hosts = hosts
        self._clock = clock
        self._durable = 0
        """The number of a commit that is known to survive a database crash."""
        self._open = OpenSnapshot()
        health = WriterHealth(limits.timeout_seconds)
        self._reading = Pool(self._open_connection, limits.connections - RESERVED_CONNECTIONS, environment, health)
        self._flushing = Pool(self._open_connection, 1, environment, health)
        super().__init__(engine, environment, watches, directory=lock.path.parent, lock=lock, health=health)
        hosts.durable = lambda: self.writer.published

    @classmethod
    def connect(
        cls,
        url: str,
        directory: Path,
        environment: Environment,
        watches: WatchTable,
        clock: DatabaseClock,
        migrations: Path | None = None,
        *,
        limits: Limits = Limits(),
    ) -> PostgresStore:
        """Open the store, initializing it if the database is empty, and synchronize `clock`. Raises Refused."""
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        with ExitStack() as undo, database_errors_as_refused(url):
            lock = lock_directory(directory)
            undo.callback(lock.release)
            if (directory / DATABASE).exists():
                raise Refused(
                    f"{directory} contains a SQLite database: migrate it to PostgreSQL with `rmctl restore --store`, "
                    "or choose another directory with --data"
                )
            hosts = Hosts(url, limits.timeout_seconds)
            hosts.store = lock.store
            engine = engine_for(hosts)
            with engine.begin() as connection:
                schema.prepare(connection, Schema(migrations))
                hosts.store = store_id = ensure_store_id(connection, environment)
                if lock.store not in ("", store_id):
                    raise Refused(
                        f"{describe(url)} does not contain store {lock.store}, which this server used before: "
                        f"check --store, restore a backup, or remove {lock.path} to use it anyway"
                    )
            lock.record_store_id(store_id)
            store = cls(url, engine, environment, watches, hosts=hosts, clock=clock, lock=lock, limits=limits)
            undo.pop_all()
            undo.callback(store.close)
            store._check_no_lost_revisions(lock.revision)
            with store._flushing.lease():  # connect now, before readers can exhaust an external pooler
                pass
            undo.pop_all()
        store.subscribe(store._record_revision)
        store.start()
        return store

    @property
    def address(self) -> str:
        return describe(self.url)

    def _check_no_lost_revisions(self, seen: int) -> None:
        """Raise Refused if the database is missing a revision that this server saw in an earlier run."""
        with self.read() as tx:
            newest = changes.head(tx)
        if newest >= seen:
            return
        if others := ", ".join(self._hosts.unreachable):
            advice = (
                f"Only {self._hosts.current} could be checked, and {others} may have them. "
                "Bring that host back, or remove it from the URL if it is permanently lost"
            )
        else:
            advice = (
                "Connect only to the host that has them, or restore a backup. To continue without them: "
                "`rmctl backup FILE --store URL`, then `rmctl restore FILE --store URL --replace`"
            )
        raise Refused(
            f"{self.address} has lost its latest changes: it ends at revision {newest}, "
            f"but revision {seen} was stored. {advice}"
        )

    def start(self) -> None:
        super().start()
        self._environment.spawn("listener", self._listen)

    def _listen(self) -> None:
        """Listen for commit notifications. They only reduce latency, because the commit log is also polled."""
        while not self._closing.is_set():
            with suppress(psycopg.Error), closing(self._hosts.connect()) as driver:
                driver.timeout_seconds += POLL_SECONDS
                host = self._hosts.current
                while not self._closing.is_set() and host == self._hosts.current:
                    driver.execute(f"LISTEN {CHANNEL}")  # repeated, so that a silent connection times out
                    for notification in driver.notifies(timeout=POLL_SECONDS):
                        if notification.payload != self.server:
                            self.notice_commit()
            self._closing.wait(POLL_SECONDS)

    def _connect(self) -> PostgresConnection:
        return self._open_connection(self._suspend)

    def _open_connection(self, timed_out: Callable[[Unavailable], None] | None = None) -> PostgresConnection:
        return PostgresConnection(
            self.engine, self._hosts, self._clock, self.server, flushed=self._mark_durable, timed_out=timed_out
        )

    def _suspend(self, error: Unavailable) -> None:
        """Suspend writes after the writer has timed out.

        Unless it was only waiting for the lock, the database is unresponsive, so also suspend reads and reset the
        connection pools.
        """
        unresponsive = not isinstance(error, LockTimedOut)
        self.health.suspend(translate_error(error), reads=unresponsive)
        if unresponsive:
            self._reading.reset()
            self._flushing.reset()
        self._commit_signal.set()  # the follower probes the database

    def _mark_durable(self, number: int) -> None:
        self._durable = max(self._durable, number)

    @contextmanager
    def read(self) -> Iterator[Tx]:
        """Open a snapshot, and wait until all commits visible in it are durable. Raises Failed."""
        try:
            with self._snapshot() as connection:
                yield Tx(connection, self._environment.now(), writable=False, watches=self.watches)
        except ERRORS as error:
            translated = translate_error(error)
            if translated is error:
                raise
            raise translated from error

    @contextmanager
    def _snapshot(self) -> Iterator[PostgresConnection]:
        """Reuse the enclosing snapshot for a nested read, unless it is stale and the pool has a spare connection."""
        outer, outer_head = self._open.connection, self._open.head
        if outer is not None and (outer_head >= self.writer.published.number or self._reading.exhausted):
            yield outer
            return
        with self._reading.lease() as connection:
            head = connection.begin_verified(self.writer.published)
            self._await_durable(head)
            self._open.connection, self._open.head = connection, head
            try:
                yield connection
            finally:
                self._open.connection, self._open.head = outer, outer_head

    def _await_durable(self, number: int) -> None:
        if number <= self._durable:
            return
        with self._flushing.lease() as connection:
            if number > self._durable:
                connection.begin_verified(self.writer.published)
                connection.rollback()
                connection.flush()
            if number > self._durable:
                connection.close()
                raise Unavailable("it failed over during a read")

    def _disconnect(self) -> None:
        self._writing.close()
        self._reading.close()
        self._flushing.close()


@contextmanager
def database_errors_as_refused(url: str) -> Iterator[None]:
    """Convert database errors to Refused."""
    try:
        yield
    except ERRORS as error:
        raise Refused(f"{describe(url)} cannot be used: {describe_error(error)}") from error
