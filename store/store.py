"""The store: one file, one writer, and a snapshot for every reader."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any, TypeVar

import structlog
from sqlalchemy import Engine

from rmctl.store.db.engine import DATABASE, READ, open_engine, refuse_network_file_system
from rmctl.store.db.lock import FolderLock, lock_folder
from rmctl.store.db.schema import Schema, check_revision, prepare
from rmctl.store.db.transaction import PinnedConnection, Tx, WatchTable
from rmctl.store.db.writer import CommitHook, Follower, Listener, Request, Writer
from rmctl.store.environment import Environment, Task
from rmctl.store.errors import Newer
from rmctl.store.maintenance import upgrade_backup
from rmctl.store.notifications import RevisionAdded

log = structlog.get_logger("rmctl.store")
T = TypeVar("T")
CACHE_KIB = 16 * 1024
"""The pages that the writer keeps: uids are random, so each new row needs another page of their indexes."""


class Store:
    """The durable state of a server: resources, queue, effects and capacity in one SQLite file.

    A process opens it once. Any thread may call `write` and `read`. A write is durable when the call returns, a read
    sees one consistent snapshot, and the data folder is locked against a second server.
    """

    server = ""
    """The id of this server among those of a shared store."""

    def __init__(
        self,
        engine: Engine,
        environment: Environment,
        watches: WatchTable,
        *,
        folder: Path | None = None,
        lock: FolderLock | None = None,
    ) -> None:
        self.engine = engine
        self.watches = watches
        self.folder = folder
        self._environment = environment
        self._lock = lock
        self._listeners: list[Listener] = []
        self._idle = threading.local()
        self._readers: list[PinnedConnection] = []
        self._writing, self.writer = self._open_writer()
        self.publishing = self.writer.publishing
        self._task: Task | None = None
        self._closed = False

    def _open_writer(self) -> tuple[PinnedConnection, Writer]:
        connection = PinnedConnection(self.engine.connect())
        connection.driver.execute("PRAGMA temp_store=MEMORY")  # else savepoints are written to a file
        connection.driver.execute(f"PRAGMA cache_size=-{CACHE_KIB}")
        return connection, Writer(self._environment, self.watches, connection, self._listeners)

    @property
    def address(self) -> str:
        """Where the state is, for people."""
        return "memory" if self.folder is None else str(self.folder / DATABASE)

    @property
    def write_problem(self) -> str:
        """Why this server cannot write to its shared database; empty if it can, or has a database of its own."""
        return ""

    @property
    def writes_suspended(self) -> bool:
        """The shared database has missed a deadline. A write that has not returned waits until it responds again."""
        return False

    @classmethod
    def open(
        cls,
        folder: Path,
        environment: Environment,
        watches: WatchTable,
        *,
        synchronous: str = "FULL",
        migrations: Path | None = None,
        migrated: Callable[[], None] | None = None,
    ) -> Store:
        """Open the store in a data folder, and create it if it does not exist. Raises Refused if it cannot be used.

        For tests: `migrations` are those of another program, and `migrated` is called before a migration is committed.
        """
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        refuse_network_file_system(folder)
        lock = lock_folder(folder)
        schema = Schema(migrations, migrated)
        try:
            schema.check(folder / DATABASE, lock.store)
            lock.record_revision(check_revision(folder / DATABASE, lock.revision))
            engine = open_engine(folder / DATABASE, synchronous=synchronous)
            keep = lambda found: upgrade_backup.keep(engine, folder, found, schema, environment.now())  # noqa: E731
            lock.name_store(schema.prepare(engine, environment, keep=keep))
        except Newer as error:
            lock.release()
            raise Newer(error.found, error.known, upgrade_backup.newest(folder, schema)) from None
        except BaseException:
            lock.release()
            raise
        store = cls(engine, environment, watches, folder=folder, lock=lock)
        store.subscribe(store._record_revision)
        store.start()
        return store

    @classmethod
    def in_memory(cls, environment: Environment, watches: WatchTable) -> Store:
        """For simulation and unit tests: the same SQL on one connection."""
        engine = open_engine(None)
        prepare(engine, environment)
        store = cls(engine, environment, watches)
        store.start()
        return store

    def start(self) -> None:
        self._task = self._environment.spawn("writer", self.writer.run)

    def write(self, fn: Callable[[Tx], T]) -> T:
        """Run `fn` in a transaction and return its result once it is durable. See `Writer.write`."""
        return self.writer.write(fn)

    def write_all(self, functions: Sequence[Callable[[Tx], Any]]) -> list[Request]:
        """Run several independent writes for the price of one. See `Writer.write_all`."""
        return self.writer.write_all(functions)

    def add_commit_hook(self, hook: CommitHook) -> None:
        """Offer each transaction to a hook from now on. See `CommitHook`."""
        self.writer.add_hook(hook)

    def add_follower(self, follower: Follower) -> None:
        """Tell `follower` of each change before it is committed. Call it while holding `publishing`."""
        self.writer.add_follower(follower)

    def subscribe(self, listener: Listener) -> None:
        """Call `listener` with the notes of each transaction, after COMMIT and before the writers return."""
        self._listeners.append(listener)

    def _record_revision(self, notes: Sequence[object]) -> None:
        newest = max((note.revision for note in notes_of(notes, RevisionAdded)), default=0)
        if newest and self._lock is not None:
            self._lock.record_revision(newest)

    @contextmanager
    def read(self) -> Iterator[Tx]:
        """One snapshot, which does not change while others write."""
        connection = self._take()
        connection.begin(writing=False)
        try:
            yield Tx(connection, self._environment.now(), writable=False, watches=self.watches)
        finally:
            connection.rollback()
            self._put_back(connection)

    def read_followed(self) -> AbstractContextManager[Tx]:
        """A snapshot of exactly the state that followers have. Call it while holding `publishing`."""
        return self.read()

    def _take(self) -> PinnedConnection:
        """An idle connection of the calling thread; a thread has one for each snapshot that it keeps open at once."""
        if self.folder is None:
            return self._writing
        if self._free():
            return self._free().pop()
        connection = PinnedConnection(self.engine.connect().execution_options(**READ))
        self._readers.append(connection)
        return connection

    def _put_back(self, connection: PinnedConnection) -> None:
        if connection is not self._writing:
            self._free().append(connection)

    def _free(self) -> list[PinnedConnection]:
        free: list[PinnedConnection] | None = getattr(self._idle, "readers", None)
        if free is None:
            free = self._idle.readers = []
        return free

    def heard_since(self, started_at: float) -> float:
        """From when on the silence of a node counts, in unix seconds.

        Not before the server started, nor while the database could not store heartbeats.
        """
        passed = self._environment.monotonic() - self.writer.failed_at
        return max(started_at, self._environment.now() - passed)

    def close(self) -> None:
        """Finish waiting writes, merge the log into the database, and unlock the folder. Closing twice does no harm."""
        if self._closed:
            return
        self._closed = True
        self.writer.stop()
        if self._task is not None:
            self._task.join()
        self._disconnect()
        self.engine.dispose()
        if self._lock is not None:
            self._lock.release()

    def _disconnect(self) -> None:
        for connection in self._readers:
            connection.close()
        if self.folder is not None:
            self._checkpoint()
        self._writing.close()

    def _checkpoint(self) -> None:
        """If the disk is full the log stays as it is, and the next start reads it."""
        try:
            self._writing.driver.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        except self._writing.errors as error:
            log.warning("cannot merge the log into the database", error=str(error))


def notes_of(notes: Sequence[object], type_: type[T]) -> list[T]:
    """The notes of one type, in order."""
    return [note for note in notes if type(note) is type_]
