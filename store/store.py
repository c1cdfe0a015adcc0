"""The store: one database file, a single writer, and a snapshot per reader."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any, TypeVar

import structlog
from sqlalchemy import Engine

from rmctl.store.db.cache import Cache
from rmctl.store.db.engine import DATABASE, READ, check_local_file_system, open_engine
from rmctl.store.db.lock import DirectoryLock, lock_directory
from rmctl.store.db.outage import WriteOutage
from rmctl.store.db.reserve import Reserve
from rmctl.store.db.schema import Schema, check_revision, prepare
from rmctl.store.db.transaction import PinnedConnection, Tx, WatchTable
from rmctl.store.db.writer import CommitHook, Follower, Listener, Writer, WriteRequest
from rmctl.store.environment import Environment, Task
from rmctl.store.errors import Newer
from rmctl.store.maintenance import upgrade_backup
from rmctl.store.notifications import RevisionAdded

log = structlog.get_logger("rmctl.store")
T = TypeVar("T")
CACHE_KIB = 16 * 1024
"""The writer's page cache size. UIDs are random, so each new row touches a different index page."""
MAX_IDLE_READERS = 8


class Store:
    """A server's durable state (resources, queue, effects and capacity) in one SQLite file.

    Open it once per process. Any thread may call `write` and `read`. A write is durable when the call returns,
    and a read sees a consistent snapshot. The data directory is locked to keep out a second server.
    """

    server = ""
    """This server's ID in a shared store. Empty in a single-server store."""

    def __init__(
        self,
        engine: Engine,
        environment: Environment,
        watches: WatchTable,
        *,
        directory: Path | None = None,
        lock: DirectoryLock | None = None,
        cache: Cache | None = None,
    ) -> None:
        self._cache = cache or Cache()
        self.engine = engine
        self.watches = watches
        self.directory = directory
        self._environment = environment
        self._lock = lock
        self._listeners: list[Listener] = []
        self._idle_readers: list[PinnedConnection] = []
        self._writing, self.writer = self._open_writer()
        self.publishing = self.writer.publishing
        self._task: Task | None = None
        self._closed = False

    def _open_writer(self) -> tuple[PinnedConnection, Writer]:
        connection = PinnedConnection(self.engine.connect())
        connection.driver.execute("PRAGMA temp_store=MEMORY")  # otherwise savepoints are written to a file
        connection.driver.execute(f"PRAGMA cache_size=-{CACHE_KIB}")
        return connection, Writer(self._environment, self.watches, connection, self._listeners, self._cache)

    @property
    def address(self) -> str:
        """The database's location, for display."""
        return "memory" if self.directory is None else str(self.directory / DATABASE)

    @property
    def outage(self) -> WriteOutage | None:
        """Set while writes are failing, so that what is stored is out of date."""
        return self.writer.outages.find()

    @property
    def reserve(self) -> Reserve | None:
        return self.writer.reserve

    @property
    def write_problem(self) -> str | None:
        """Why this server cannot write to its shared database. None if it can, or if the database is not shared."""
        return None

    @property
    def writes_suspended(self) -> bool:
        """True after the shared database has timed out. Writes that are in flight block until it responds again."""
        return False

    @classmethod
    def open(
        cls,
        directory: Path,
        environment: Environment,
        watches: WatchTable,
        *,
        synchronous: str = "FULL",
        migrations: Path | None = None,
        migrated: Callable[[], None] | None = None,
    ) -> Store:
        """Open the store in a data directory, creating it if necessary. Raises Refused if it cannot be used.

        The last two parameters are for tests. `migrations` is an alternative migrations directory, and `migrated` is
        called before each migration is committed.
        """
        reserve = Reserve(directory)
        reserve.release_if_full()
        engine, lock = open_database(directory, environment, Schema(migrations, migrated), synchronous=synchronous)
        store = cls(engine, environment, watches, directory=directory, lock=lock)
        store.writer.reserve = reserve
        store.subscribe(store._record_revision)
        store.start()
        return store

    @classmethod
    def in_memory(cls, environment: Environment, watches: WatchTable) -> Store:
        """Create an in-memory store for simulations and unit tests. It runs the same SQL on a single connection."""
        engine = open_engine(None)
        prepare(engine, environment)
        store = cls(engine, environment, watches)
        store.start()
        return store

    def start(self) -> None:
        self._task = self._environment.spawn("writer", self.writer.run)

    def write(self, fn: Callable[[Tx], T], *, background: bool = False) -> T:
        """Run `fn` in a transaction and return its result once it is durable. See `Writer.write`."""
        return self.writer.write(fn, background=background)

    def write_all(self, functions: Sequence[Callable[[Tx], Any]], *, background: bool = False) -> list[WriteRequest]:
        """Run several independent writes with a single commit. See `Writer.write_all`."""
        return self.writer.write_all(functions, background=background)

    def add_commit_hook(self, hook: CommitHook, *, first: bool = False) -> None:
        """Register a hook for all future transactions. See `CommitHook`."""
        self.writer.add_hook(hook, first=first)

    def add_follower(self, follower: Follower) -> None:
        """Notify `follower` of each change before it is committed. The caller must hold `publishing`."""
        self.writer.add_follower(follower)

    def subscribe(self, listener: Listener) -> None:
        """Call `listener` with each transaction's notifications, after COMMIT and before the writes return."""
        self._listeners.append(listener)

    def _record_revision(self, notifications: Sequence[object]) -> None:
        newest = max(
            (notification.revision for notification in notifications_of(notifications, RevisionAdded)), default=0
        )
        if newest and self._lock is not None:
            self._lock.record_revision(newest)

    @contextmanager
    def read(self) -> Iterator[Tx]:
        """Open a consistent snapshot that is unaffected by concurrent writes."""
        connection = self._take()
        connection.begin(writing=False)
        try:
            yield Tx(connection, self._environment.now(), writable=False, watches=self.watches)
        finally:
            connection.rollback()
            self._put_back(connection)

    def read_followed(self) -> AbstractContextManager[Tx]:
        """Open a snapshot of exactly the state that followers have seen. The caller must hold `publishing`."""
        return self.read()

    def _take(self) -> PinnedConnection:
        """Connections do not belong to threads, because many of the server's threads exit when they are idle."""
        if self.directory is None:
            return self._writing
        return self._take_idle() or PinnedConnection(self.engine.connect().execution_options(**READ))

    def _take_idle(self) -> PinnedConnection | None:
        with suppress(IndexError):
            return self._idle_readers.pop()
        return None

    def _put_back(self, connection: PinnedConnection) -> None:
        if connection is self._writing:
            return
        if self._closed or len(self._idle_readers) >= MAX_IDLE_READERS:
            connection.close()
        else:
            self._idle_readers.append(connection)

    def now(self) -> float:
        """Return the Unix time that a transaction would have. In a shared store, it is the database's."""
        return self._environment.now()

    def listening_since(self, started_at: float) -> float:
        """Return the Unix time since which the server has been able to record heartbeats.

        Time before the server started, or before the last failed write, does not count against a node.
        """
        elapsed = self._environment.monotonic() - self.writer.failed_at
        return max(started_at, self._environment.now() - elapsed)

    def close(self) -> None:
        """Finish pending writes, checkpoint the WAL, and unlock the data directory. Safe to call twice."""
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
        while (connection := self._take_idle()) is not None:
            connection.close()
        if self.directory is not None:
            self._checkpoint()
        self._writing.close()

    def _checkpoint(self) -> None:
        """Checkpoint the WAL. If the disk is full, the WAL is left in place and recovered at the next startup."""
        try:
            self._writing.driver.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        except self._writing.errors as error:
            log.warning("cannot checkpoint the write-ahead log", error=str(error))


def open_database(
    directory: Path, environment: Environment, schema: Schema, *, synchronous: str = "FULL"
) -> tuple[Engine, DirectoryLock]:
    """Lock a data directory, and create its database, or check, back up and migrate it. Raises Refused."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    check_local_file_system(directory)
    lock = lock_directory(directory)
    try:
        schema.check(directory / DATABASE, lock.store)
        lock.record_revision(check_revision(directory / DATABASE, lock.revision))
        engine = open_engine(directory / DATABASE, synchronous=synchronous)
        keep = lambda revision: upgrade_backup.create(engine, directory, revision, schema, environment.now())  # noqa: E731
        lock.record_store_id(schema.prepare(engine, environment, keep=keep))
    except Newer as error:
        lock.release()
        raise Newer(error.schema, error.known, upgrade_backup.newest(directory, schema)) from None
    except BaseException:
        lock.release()
        raise
    return engine, lock


def notifications_of(notifications: Sequence[object], type_: type[T]) -> list[T]:
    """Return the notifications of one type, in order."""
    return [notification for notification in notifications if type(notification) is type_]
