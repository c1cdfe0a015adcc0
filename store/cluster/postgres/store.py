"""The store of a server whose state is in PostgreSQL."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from threading import Lock

import psycopg
from sqlalchemy import Engine
from sqlalchemy.exc import DBAPIError

from rmctl.store.cluster import commits
from rmctl.store.cluster.clock import DatabaseClock
from rmctl.store.cluster.postgres import schema
from rmctl.store.cluster.postgres.connection import CHANNEL, PostgresConnection
from rmctl.store.cluster.postgres.engine import connect, describe, open_engine
from rmctl.store.cluster.store import POLL_SECONDS, SharedStore
from rmctl.store.db.engine import DATABASE
from rmctl.store.db.lock import FolderLock, lock_folder
from rmctl.store.db.schema import Schema, ensure_store_id
from rmctl.store.db.transaction import Tx, describe_error, translate_error
from rmctl.store.environment import Environment
from rmctl.store.errors import Refused

ERRORS = (DBAPIError, psycopg.Error)
IDLE_READERS = 8
"""So many connections are kept open between reads."""


class PostgresStore(SharedStore):
    """The data folder has no state, only the sockets and keys of this server."""

    def __init__(
        self, url: str, engine: Engine, environment: Environment, clock: DatabaseClock, lock: FolderLock
    ) -> None:
        self.url = url
        self._clock = clock
        self._durable = 0
        """The number of a commit that a crash of the database cannot undo."""
        self._flushing = Lock()
        self._spare: list[PostgresConnection] = []
        super().__init__(engine, environment, folder=lock.path.parent, lock=lock)

    @classmethod
    def connect(
        cls, url: str, folder: Path, environment: Environment, clock: DatabaseClock, migrations: Path | None = None
    ) -> PostgresStore:
        """Open the store, and create it in an empty database. Sets `clock`. Raises Refused."""
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with ExitStack() as undo, refusing(url):
            lock = lock_folder(folder)
            undo.callback(lock.release)
            if (folder / DATABASE).exists():
                raise Refused(
                    f"{folder} holds a database of its own: move it to PostgreSQL with `rmctl restore --store`, "
                    "or choose another folder with --data"
                )
            engine = open_engine(url)
            with engine.begin() as connection:
                schema.prepare(connection, Schema(migrations))
                found = ensure_store_id(connection, environment)
                if lock.store not in ("", found):
                    raise Refused(
                        f"{describe(url)} does not hold store {lock.store}, which this server used before: "
                        f"check --store, restore a backup, or remove {lock.path} to use it anyway"
                    )
            lock.name_store(found)
            store = cls(url, engine, environment, clock, lock)
            undo.pop_all()
            undo.callback(store.close)
            store.refuse_lost_revisions(lock.revision)
            undo.pop_all()
        store.subscribe(store._record_revision)
        store.start()
        return store

    @property
    def address(self) -> str:
        return describe(self.url)

    def start(self) -> None:
        super().start()
        self._environment.spawn("listener", self._listen)

    def _listen(self) -> None:
        """Notifications only save time: the commits of other servers are also read every second."""
        while not self._closed:
            with suppress(psycopg.Error), closing(connect(self.url)) as driver:
                driver.execute(f"LISTEN {CHANNEL}")
                while not self._closing.is_set():
                    for notification in driver.notifies(timeout=POLL_SECONDS):
                        if notification.payload != self.server:
                            self.notice_commit()
            self._closing.wait(POLL_SECONDS)

    def _connect(self) -> PostgresConnection:
        return PostgresConnection(self.engine, self._clock, self._note_durable, self.server)

    def _note_durable(self, number: int) -> None:
        self._durable = max(self._durable, number)

    @contextmanager
    def read(self) -> Iterator[Tx]:
        """A commit is visible a moment before it is durable. The snapshot waits for that. Raises Failed."""
        try:
            with self._reader() as connection:
                tx = Tx(connection, self._environment.now(), writable=False)
                self._await_durable(commits.head(tx))
                yield tx
        except ERRORS as error:
            translated = translate_error(error)
            if translated is error:
                raise
            raise translated from error

    def _await_durable(self, number: int) -> None:
        if number <= self._durable:
            return
        with self._flushing:
            if number > self._durable:
                with self._reader() as connection:
                    connection.rollback()
                    connection.flush()

    @contextmanager
    def _reader(self) -> Iterator[PostgresConnection]:
        try:
            connection = self._spare.pop()
        except IndexError:
            connection = self._connect()
        try:
            connection.begin(writing=False)
            yield connection
        finally:
            connection.rollback()
            if len(self._spare) < IDLE_READERS and not self._closed:
                self._spare.append(connection)
            else:
                connection.close()

    def _disconnect(self) -> None:
        for connection in (self._writing, *self._spare):
            connection.close()


@contextmanager
def refusing(url: str) -> Iterator[None]:
    """Turn the errors of the database into Refused."""
    try:
        yield
    except ERRORS as error:
        raise Refused(f"{describe(url)} cannot be used: {describe_error(error)}") from error
