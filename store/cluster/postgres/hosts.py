"""Selects one of a database's hosts, and verifies every new connection.

A former primary that restarts after a failover accepts writes again, so `target_session_attrs` cannot distinguish it
from the current primary. The timeline can, because each promotion increments it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_attempts
from psycopg.errors import ConnectionTimeout, UndefinedTable

from rmctl.store.cluster.commits import CommitPosition
from rmctl.store.cluster.postgres.driver import NO_RESPONSE, SESSION, Driver, TimedOut, Unavailable
from rmctl.store.cluster.postgres.url import hosts_of, parameters_of
from rmctl.store.db.transaction import describe_error

Parameters = dict[str, Any]
BACKEND = "SELECT pg_backend_pid()"
TIMELINE = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)"
CONTENT = "SELECT (SELECT value FROM meta WHERE name = 'store'), (SELECT coalesce(max(revision), 0) FROM changes)"
HISTORY = "SELECT (SELECT coalesce(max(number), 0) FROM commits), (SELECT server FROM commits WHERE number = %s)"
POOL_FULL = f"{NO_RESPONSE} on a new connection; if it goes through a pooler, the pool may be full"
POOLER_PROBE_SECONDS = 2


class SharedSessions(Unavailable):
    def __init__(self) -> None:
        super().__init__(
            "the connection pooler is in transaction or statement mode, but rmctl needs session mode: "
            "set pool_mode = session for this database in PgBouncer, or connect to PostgreSQL directly"
        )


@dataclass(frozen=True)
class HostCandidate:
    """An open connection to one host, and the state of that host's data."""

    parameters: Parameters
    driver: Driver
    store: str
    timeline: int
    revision: int
    up_to_date: bool
    """True if the host has the newest commit that this server knows to be durable."""


class Hosts:
    """Opens a process's connections, sticking to one host for as long as it passes verification."""

    def __init__(self, url: str, timeout_seconds: float) -> None:
        self.timeout_seconds = timeout_seconds
        self.store = ""
        """The ID of the expected store, if known."""
        self.durable: Callable[[], CommitPosition] | None = None
        """Returns the newest commit that the server has acted on. None until the store is open."""
        self.current = ""
        """The display name of the selected host."""
        self.unreachable: tuple[str, ...] = ()
        """The hosts that could not be reached when the current host was selected."""
        self._parameters = parameters_of(url)
        self._chosen: Parameters | None = None
        self._timeline = 0
        self._pooler_checked: set[str] = set()

    def connect(self) -> Driver:
        """Connect to the best host. Raises psycopg.Error if no host is usable."""
        attempts: list[Parameters] = list(conninfo_attempts(self._parameters))
        attempts.sort(key=lambda parameters: parameters != self._chosen)
        candidates: list[HostCandidate] = []
        errors: dict[str, psycopg.Error] = {}
        best = None
        try:
            for parameters in attempts:
                try:
                    candidate = self._inspect(parameters)
                except psycopg.OperationalError as error:
                    errors[hosts_of(parameters)] = error
                    continue
                candidates.append(candidate)
                if parameters == self._chosen and candidate.up_to_date and self.store in ("", candidate.store):
                    best = candidate
                    break
            best = best or self._choose(candidates, errors)
            return best.driver
        finally:
            for candidate in candidates:
                if candidate is not best:
                    candidate.driver.close()

    def reconsider(self) -> None:
        """Make the next connection compare all hosts again, since the database may have failed over."""
        self._chosen = None

    def _choose(self, candidates: list[HostCandidate], errors: dict[str, psycopg.Error]) -> HostCandidate:
        """Select the most recent primary. If it has lost commits, the writer detects that and stops the server."""
        if not candidates:
            raise _combine(errors)
        best = max(
            candidates,
            key=lambda candidate: (candidate.store == self.store != "", candidate.timeline, candidate.revision),
        )
        host = hosts_of(best.parameters)
        if self.durable is not None and best.store != self.store:
            raise _combine({host: Unavailable(f"it does not contain store {self.store}"), **errors})
        if not best.up_to_date and best.timeline < self._timeline:
            raise _combine({host: Unavailable("it is a former primary that is missing the latest commits"), **errors})
        reached = {hosts_of(candidate.parameters) for candidate in candidates}
        self.current, self.unreachable = host, tuple(name for name in errors if name not in reached)
        self._chosen, self._timeline = best.parameters, best.timeline
        return best

    def _inspect(self, parameters: Parameters) -> HostCandidate:
        with ExitStack() as undo:
            driver = undo.enter_context(closing(Driver.open(parameters, self.timeout_seconds)))
            driver.timeout_message = POOL_FULL
            if hosts_of(parameters) not in self._pooler_checked:
                _check_session_mode(driver, parameters)
                self._pooler_checked.add(hosts_of(parameters))
            driver.run_script(SESSION)
            driver.timeout_message = NO_RESPONSE
            store, revision, up_to_date = "", 0, True
            with suppress(UndefinedTable):  # an empty database
                ((store, revision),) = driver.execute(CONTENT).fetchall()
                up_to_date = self.durable is None or find_head(driver, self.durable()) is not None
            candidate = HostCandidate(parameters, driver, store or "", _timeline(driver), revision, up_to_date)
            undo.pop_all()
        return candidate


def find_head(driver: Driver, known: CommitPosition) -> int | None:
    """Return the host's newest commit number, or None if it lacks the commit `known`.

    A commit that has already been trimmed from the log does not count as missing.
    """
    ((head, server),) = driver.execute(HISTORY, (known.number,)).fetchall()
    return int(head) if head >= known.number and server in (None, known.server) else None


def _timeline(driver: Driver) -> int:
    """Return the host's timeline, or 0 if it reports none, as on a standby. Hosts are then compared by revision."""
    try:
        return int(driver.value(TIMELINE), 16)
    except psycopg.Error:
        if driver.closed:
            raise
        return 0


def _check_session_mode(driver: Driver, parameters: Parameters) -> None:
    """Raise SharedSessions if a pooler moves this connection between backends, or shares its backend."""
    backend = driver.value(BACKEND)
    if backend == driver.info.backend_pid:  # a pooler reports a fake process ID at login
        return
    shared = driver.value(BACKEND) != backend
    with (
        suppress(psycopg.OperationalError),  # in session mode the pool may have no second backend
        closing(Driver.open({**parameters, "connect_timeout": POOLER_PROBE_SECONDS}, POOLER_PROBE_SECONDS)) as other,
    ):
        shared = shared or other.value(BACKEND) == backend
    if shared or driver.value(BACKEND) != backend:
        raise SharedSessions


def _combine(errors: dict[str, psycopg.Error]) -> psycopg.Error:
    """Combine per-host errors into one error, which is a timeout if any host timed out."""
    timed_out = any(isinstance(error, TimedOut | ConnectionTimeout) for error in errors.values())
    message = "; ".join(f"{host or 'the default host'}: {describe_error(error)}" for host, error in errors.items())
    return TimedOut(message) if timed_out else Unavailable(message)
