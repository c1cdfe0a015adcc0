"""Storage for a simulated store in a real PostgreSQL database, which every run empties and reuses."""

from __future__ import annotations

import functools
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from rmctl.controllers.registry import WATCHES
from rmctl.store.cluster.clock import DatabaseClock
from rmctl.store.cluster.health import TIMEOUT_SECONDS
from rmctl.store.cluster.postgres.connection import PostgresConnection
from rmctl.store.cluster.postgres.engine import engine_for
from rmctl.store.cluster.postgres.hosts import Hosts
from rmctl.store.cluster.postgres.store import Limits, PostgresStore
from rmctl.store.db.lock import lock_directory
from rmctl.store.db.schema import ensure_store_id
from rmctl.store.db.transaction import PinnedConnection, Tx
from tests.simulation.model.disk import Preemptible
from tests.simulation.model.environment import Simulated
from tests.simulation.model.scheduler import Scheduler
from tests.support import postgres

INVARIANTS = """
CREATE TABLE sim_violations (message text);
CREATE FUNCTION sim_violated() RETURNS trigger LANGUAGE plpgsql AS $$
  BEGIN INSERT INTO sim_violations VALUES (TG_ARGV[0] || ': ' || left(OLD::text, 200)); RETURN NEW; END $$;
CREATE TRIGGER sim_final BEFORE UPDATE ON effects FOR EACH ROW WHEN (OLD.state IN ('applied', 'rejected')
  AND (NEW.state, NEW.external_ref, NEW.code) IS DISTINCT FROM (OLD.state, OLD.external_ref, OLD.code))
  EXECUTE FUNCTION sim_violated('a final effect changed');
CREATE TRIGGER sim_request BEFORE UPDATE ON effects FOR EACH ROW WHEN (NEW.fingerprint <> OLD.fingerprint)
  EXECUTE FUNCTION sim_violated('the request of an effect changed');
CREATE TRIGGER sim_version BEFORE UPDATE ON resources FOR EACH ROW
  WHEN (NEW.resource_version < OLD.resource_version OR NEW.generation < OLD.generation
  OR (NEW.resource_version = OLD.resource_version AND NEW.owner IS NOT DISTINCT FROM OLD.owner))
  EXECUTE FUNCTION sim_violated('a resource went back');
CREATE TRIGGER sim_room BEFORE UPDATE ON node_scalars FOR EACH ROW
  WHEN (NEW.resource <> 'vcpu' AND NEW.allocated > OLD.allocated AND NEW.allocated > NEW.capacity)
  EXECUTE FUNCTION sim_violated('a node has more claims than capacity');
"""
"""The triggers of disk.py, except the one that needs the virtual clock. Violations are read when the run ends."""


class SimPostgresStore(Preemptible, PostgresStore):
    def _listen(self) -> None:
        """LISTEN would block the scheduler, so `Cluster` delivers the notifications."""


class PostgresDisk:
    """Has the interface of `Disk`, but cannot be filled."""

    file = False

    def __init__(self, scheduler: Scheduler, violated: Callable[[str], None]) -> None:
        self.scheduler = scheduler
        self.rejects_commits = False
        self._violated = violated
        self._url = postgres.emptied(_database())
        self._hosts = Hosts(self._url, TIMEOUT_SECONDS)
        self._engine = engine_for(self._hosts)
        self._clock = DatabaseClock(time.monotonic, 0.0)
        self._lock = lock_directory(Path(tempfile.mkdtemp(prefix="rmctl-simulation-")))
        self._stores: list[SimPostgresStore] = []
        self._readers: list[PostgresConnection] = []

    def shared_store(self, environment: Simulated) -> SimPostgresStore:
        options = {"hosts": self._hosts, "clock": self._clock, "lock": self._lock, "limits": Limits()}
        self._stores.append(
            SimPostgresStore(self, environment, self._url, self._engine, environment, WATCHES, **options)
        )
        return self._stores[-1]

    @contextmanager
    def committed(self) -> Iterator[Tx]:
        reader = (
            self._readers.pop()
            if self._readers
            else PostgresConnection(self._engine, self._hosts, self._clock, "", flushed=lambda _number: None)
        )
        reader.begin_with(lambda: None, writing=False)
        try:
            yield Tx(reader, self.scheduler.now, writable=False, watches=WATCHES)
        finally:
            reader.rollback()
            self._readers.append(reader)

    @contextmanager
    def write(self, environment: Simulated) -> Iterator[Tx]:
        """Write the initial state before the simulation starts."""
        with self._engine.begin() as connection:
            self._hosts.store = ensure_store_id(connection, environment)
            pinned = PinnedConnection(connection)
            yield Tx(pinned, environment.now(), writable=True, new_uuid=environment.uuid, watches=WATCHES)

    def close(self) -> None:
        for store in self._stores:
            store._disconnect()
        for reader in self._readers:
            reader.close()
        self._lock.release()
        shutil.rmtree(self._lock.path.parent)
        for (message,) in postgres.query(self._url, "DELETE FROM sim_violations RETURNING message"):
            self._violated(message)


@functools.cache
def _database() -> str:
    url = postgres.create_with_tables()
    postgres.query(url, INVARIANTS)
    return url
