"""A bounded pool of read connections."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Condition

import psycopg
import structlog
from sqlalchemy.exc import DBAPIError

from rmctl.store.cluster.health import WriterHealth
from rmctl.store.cluster.postgres.connection import PostgresConnection
from rmctl.store.db.transaction import describe_error
from rmctl.store.environment import Environment
from rmctl.store.errors import Failed

log = structlog.get_logger("rmctl.store")
GROW_BACKOFF_SECONDS = 30.0


class Pool:
    """A connection pool that grows in the background. Only the first connection is opened on a caller's thread.

    Callers take whichever connection becomes free first, so they never block on an exhausted external pooler.
    """

    def __init__(
        self, connect: Callable[[], PostgresConnection], size: int, environment: Environment, health: WriterHealth
    ) -> None:
        self._connect = connect
        self._size = size
        self._environment = environment
        self._health = health
        self._changed = Condition()
        self._idle: list[PostgresConnection] = []
        self._leased = 0
        self._growing = False
        self._grow_after = -math.inf
        self._generation = 0
        self._closed = False

    @property
    def exhausted(self) -> bool:
        return self._leased >= self._size

    @contextmanager
    def lease(self) -> Iterator[PostgresConnection]:
        """Lease a connection, and end its transaction on exit. Raises Failed if none becomes free in time."""
        connection = self._take()
        generation = self._generation
        try:
            connection = connection or self._connect()
            yield connection
        finally:
            if connection is not None:
                connection.rollback()
            with self._changed:
                self._leased -= 1
                self._put(connection, generation)

    def reset(self) -> None:
        """Close idle connections now, and leased ones on return. Waiting callers recheck the server's health."""
        with self._changed:
            self._generation += 1
            self._grow_after = -math.inf
            while self._idle:
                self._idle.pop().close()
            self._changed.notify_all()

    def close(self) -> None:
        self._closed = True
        self.reset()

    def _take(self) -> PostgresConnection | None:
        """Take an idle connection, or return None if the caller must open the first one."""
        seconds = self._health.timeout_seconds
        deadline = self._environment.monotonic() + seconds
        with self._changed:
            while True:
                self._health.check_reads()
                if self._idle or not self._leased:
                    self._leased += 1
                    return self._idle.pop() if self._idle else None
                now = self._environment.monotonic()
                if now >= deadline:
                    raise Failed(f"no database connection became available within {seconds:g} s")
                if not self.exhausted and not self._growing and now >= self._grow_after:
                    self._growing = True
                    self._environment.spawn("connect", self._grow)
                self._changed.wait(deadline - now)

    def _grow(self) -> None:
        connection, generation = None, self._generation
        try:
            connection = self._connect()
        except (DBAPIError, psycopg.Error) as error:
            if generation == self._generation:
                self._grow_after = self._environment.monotonic() + GROW_BACKOFF_SECONDS
                log.warning("cannot open another connection to the database", error=describe_error(error))
        finally:
            with self._changed:
                self._growing = False
                self._put(connection, generation)

    def _put(self, connection: PostgresConnection | None, generation: int) -> None:
        if connection is not None:
            if generation == self._generation and not self._closed and self._leased + len(self._idle) < self._size:
                self._idle.append(connection)
            else:
                connection.close()
        self._changed.notify_all()
