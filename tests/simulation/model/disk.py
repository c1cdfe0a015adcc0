"""Storage for a simulated store: in-memory SQLite, or a WAL database on tmpfs whose readers see stale snapshots."""

from __future__ import annotations

import functools
import os
import sqlite3
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from sqlalchemy import Connection, Engine, event

from rmctl.controllers.registry import WATCHES
from rmctl.store.cluster.store import SharedStore
from rmctl.store.db.engine import DATABASE, READ, open_engine
from rmctl.store.db.schema import prepare
from rmctl.store.db.transaction import PinnedConnection, Tx
from rmctl.store.db.writer import WriteRequest
from rmctl.store.errors import Full, TransactionLost
from rmctl.store.maintenance import restore
from rmctl.store.store import Store
from tests.simulation.model.environment import Simulated
from tests.simulation.model.scheduler import Scheduler
from tests.support.stores import bypass_writer

if TYPE_CHECKING:
    from tests.simulation.model.postgres_disk import PostgresDisk

T = TypeVar("T")
SHM = Path("/dev/shm")
INVARIANTS = """
CREATE TRIGGER sim_final BEFORE UPDATE ON effects WHEN OLD.state IN ('applied', 'rejected')
  AND (NEW.state <> OLD.state OR NEW.external_ref IS NOT OLD.external_ref OR NEW.code IS NOT OLD.code)
  BEGIN SELECT violated('final effect ' || OLD.key || ' turned from ' || OLD.state || ' to ' || NEW.state); END;
CREATE TRIGGER sim_request BEFORE UPDATE ON effects WHEN NEW.fingerprint <> OLD.fingerprint
  BEGIN SELECT violated('the request of effect ' || OLD.key || ' changed'); END;
CREATE TRIGGER sim_version BEFORE UPDATE ON resources
  WHEN NEW.resource_version < OLD.resource_version OR NEW.generation < OLD.generation
  OR (NEW.resource_version = OLD.resource_version AND NEW.owner IS OLD.owner)  -- a new owner takes a second statement
  BEGIN SELECT violated(OLD.kind || '/' || OLD.name || ' went back'); END;
CREATE TRIGGER sim_room BEFORE UPDATE ON node_scalars
  WHEN NEW.resource <> 'vcpu' AND NEW.allocated > OLD.allocated AND NEW.allocated > NEW.capacity
  BEGIN SELECT violated(OLD.node || ' has claims of ' || NEW.allocated || ' on ' || NEW.capacity); END;
CREATE VIEW sim_claimed AS SELECT node, SUM(milli) AS milli FROM (
  SELECT node, SUM(capacity_milli) AS milli FROM allocations WHERE kind = 'job' AND inside IS NULL GROUP BY node
  UNION ALL
  SELECT node, MAX(SUM(capacity_milli * (kind <> 'job')), SUM(capacity_milli * (kind = 'job'))) FROM allocations
  WHERE inside IS NOT NULL OR (kind <> 'job' AND starts_at <= time_here() AND coalesce(ends_at, 1e18) > time_here())
  GROUP BY node, coalesce(inside, uid)) GROUP BY node;
CREATE TRIGGER sim_vcpu AFTER INSERT ON allocations WHEN
  (SELECT milli FROM sim_claimed WHERE node = NEW.node)
  > (SELECT capacity FROM node_scalars WHERE node = NEW.node AND resource = 'vcpu')
  BEGIN SELECT violated(NEW.node || ' has claims of ' || (SELECT milli FROM sim_claimed WHERE node = NEW.node)); END;
"""
"""Row-level invariants, enforced by triggers."""
_idle_engines: list[Engine] = []
"""Disposed engines. Reusing one gives the next run an empty database and keeps the compiled statement cache."""


class Publishing:
    """Stands in for the publishing lock or a snapshot. A task must not yield while holding it."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler

    def __enter__(self) -> None:
        self._scheduler.held += 1

    def __exit__(self, *_: object) -> None:
        self._scheduler.held -= 1


class Preemptible(Store):
    """A store whose tasks may be preempted before a write.

    With a database file, each reader has its own connection and may also be preempted after it takes its snapshot.
    """

    def __init__(self, disk: Disk | PostgresDisk, environment: Simulated, /, *arguments: Any, **options: Any) -> None:
        """`arguments` and `options` are those of the store's class."""
        super().__init__(*arguments, **options)
        self.publishing = self.writer.publishing = Publishing(disk.scheduler)  # type: ignore[assignment]
        self._disk = disk
        self._inside = Publishing(disk.scheduler)
        self._simulated = environment
        self.writer._store = functools.partial(self._store_unless_full, self.writer._store)

    def _store_unless_full(self, store: Callable[[Sequence[object]], None], notifications: Sequence[object]) -> None:
        """As with a write-ahead log that cannot grow, only a transaction without changes commits."""
        writer = self.writer
        if self._disk.rejects_commits and (
            self.server or self._writing.driver.total_changes != writer._changes_at_begin
        ):
            raise TransactionLost from Full()
        store(notifications)

    def write(self, fn: Callable[[Tx], T], *, background: bool = False) -> T:
        self._maybe_yield()
        return super().write(fn, background=background)

    def write_all(self, functions: Sequence[Callable[[Tx], Any]], *, background: bool = False) -> list[WriteRequest]:
        self._maybe_yield()
        return super().write_all(functions, background=background)

    def _maybe_yield(self) -> None:
        """A thread may be preempted between deciding and writing."""
        if self._simulated.random().random() < 0.5:
            self._disk.scheduler.pause()

    @contextmanager
    def read(self) -> Iterator[Tx]:
        if not self._disk.file:
            with self._inside, super().read() as tx:
                yield tx
            return
        with self._disk.snapshot(self._simulated.now) as tx:
            if not self._disk.scheduler.held and self._simulated.random().random() < 0.5:
                for _ in range(self._simulated.random().randrange(1, 12)):
                    self._disk.scheduler.pause()
            yield tx


class SimSharedStore(Preemptible, SharedStore):
    pass


class Disk:
    """Calls `violated` with a message whenever an invariant is violated."""

    def __init__(self, scheduler: Scheduler, seed: int, violated: Callable[[str], None], *, file: bool) -> None:
        self.scheduler = scheduler
        self.file = file
        self.rejects_commits = False
        self._path = SHM / f"rmctl-simulation-{os.getpid()}-{seed}.db" if file else None
        if self._path is not None:
            self._path.write_bytes(_template())
        reusable = None if file or not _idle_engines else _idle_engines.pop()
        self.engine = reusable or open_engine(self._path, synchronous="OFF")
        self.engine.dispose()  # a task of the previous run may have connected while it was unwinding
        self._readers: list[PinnedConnection] = []
        self._all: list[Any] = []

        @event.listens_for(self.engine, "connect")
        def _configure(connection: sqlite3.Connection, _record: Any) -> None:
            connection.execute("PRAGMA trusted_schema=ON")  # the triggers call Python functions
            connection.create_function("violated", 1, violated)
            connection.create_function("time_here", 0, lambda: scheduler.now)
            self._all.append(connection)
            if self._path is None:
                connection.deserialize(_template())

        self._on_connect = _configure
        self._checked_out: list[Connection] = []
        if file:
            event.listen(self.engine, "engine_connect", self._opened)

    def _opened(self, connection: Connection) -> None:
        self._checked_out.append(connection)

    @functools.cached_property
    def check_connection(self) -> PinnedConnection:
        """A connection for checks outside of the server."""
        return PinnedConnection(self.engine.connect())

    def store(self, environment: Simulated) -> Preemptible:
        return Preemptible(self, environment, self.engine, environment, WATCHES)

    def shared_store(self, environment: Simulated) -> SimSharedStore:
        return SimSharedStore(self, environment, self.engine, environment, WATCHES)

    @contextmanager
    def committed(self) -> Iterator[Tx]:
        """Read the committed state from outside the server."""
        if self.file:
            with self.snapshot(lambda: self.scheduler.now) as tx:
                yield tx
            return
        self.check_connection.begin(writing=False)
        try:
            yield Tx(self.check_connection, self.scheduler.now, writable=False, watches=WATCHES)
        finally:
            self.check_connection.rollback()

    @contextmanager
    def snapshot(self, now: Callable[[], float]) -> Iterator[Tx]:
        """Open a snapshot of the committed state on a dedicated connection."""
        reader = (
            self._readers.pop() if self._readers else PinnedConnection(self.engine.connect().execution_options(**READ))
        )
        reader.begin(writing=False)
        reader.driver.execute("SELECT count(*) FROM meta").fetchone()
        try:
            yield Tx(reader, now(), writable=False, watches=WATCHES)
        finally:
            reader.rollback()
            self._readers.append(reader)

    @contextmanager
    def write(self, environment: Simulated) -> Iterator[Tx]:
        """Write the initial state before the simulation starts."""
        with bypass_writer(Store(self.engine, environment, WATCHES)) as tx:
            yield tx

    def back_up(self) -> bytes:
        return self.check_connection.driver.serialize()

    def restore(self, image: bytes) -> None:
        """Replace the database as `rmctl restore` does. No server may be running."""
        with tempfile.TemporaryDirectory(dir=SHM) as name:
            backup = Path(name, "backup.db")
            backup.write_bytes(image)
            with closing(sqlite3.connect(backup)) as connection:
                invariants = connection.execute("SELECT type, name FROM sqlite_master WHERE name GLOB 'sim_*'")
                connection.executescript("".join(f"DROP {kind} {each};" for kind, each in invariants))
            restore.restore(backup, Path(name), by="operator", now=self.scheduler.now)
            with closing(sqlite3.connect(Path(name, DATABASE))) as connection:
                connection.executescript(INVARIANTS)
                connection.backup(self.check_connection.driver)

    def fill(self, *, full: bool) -> None:
        """Simulate a full disk, or clear that condition."""
        for connection in self._all:
            pages = connection.execute("PRAGMA page_count").fetchone()[0] if full else 1 << 30
            connection.execute(f"PRAGMA max_page_count={pages}")

    def close(self) -> None:
        for held in self._checked_out:
            if not held.closed:
                held.invalidate()  # otherwise garbage collection makes the pool roll back a closed database
        self.engine.dispose()
        event.remove(self.engine, "connect", self._on_connect)
        for connection in self._all:
            connection.close()
        if self._path is None:
            _idle_engines.append(self.engine)
        else:
            for path in (self._path, *(self._path.with_name(self._path.name + end) for end in ("-wal", "-shm"))):
                path.unlink(missing_ok=True)


@functools.cache
def _template() -> bytes:
    """Return a serialized empty store, so that runs can skip the schema migrations."""
    engine = open_engine(None)
    environment = Simulated(Scheduler(0), "template")
    prepare(engine, environment)
    raw: Any = engine.raw_connection().driver_connection
    raw.executescript(INVARIANTS)
    image: bytes = raw.serialize()
    raw.close()
    return image
