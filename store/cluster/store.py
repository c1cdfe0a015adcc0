"""A store shared by multiple servers."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from pathlib import Path

from sqlalchemy import Engine

from rmctl.store.cluster.health import WriterHealth
from rmctl.store.cluster.writer import SharedConnection, SharedWriter
from rmctl.store.db.lock import DirectoryLock
from rmctl.store.db.transaction import Tx, WatchTable
from rmctl.store.environment import Environment, Task
from rmctl.store.errors import OutOfStep, StoreError
from rmctl.store.store import Store

POLL_SECONDS = 1.0
MIN_FOLLOW_INTERVAL_SECONDS = 0.01
"""The minimum interval between reads of other servers' commits."""


class SharedStore(Store):
    """Follows other servers' commits, so that components see the same notifications no matter which server wrote."""

    writer: SharedWriter

    def __init__(
        self,
        engine: Engine,
        environment: Environment,
        watches: WatchTable,
        *,
        directory: Path | None = None,
        lock: DirectoryLock | None = None,
        health: WriterHealth | None = None,
    ) -> None:
        self.health = health or WriterHealth()
        self.server = f"{environment.random().getrandbits(64):016x}"
        self.on_out_of_step: Callable[[OutOfStep], None] = lambda _error: None
        """Called if this server can never write again."""
        self._commit_signal = environment.signal()
        self._closing = environment.signal()
        self._follower: Task | None = None
        super().__init__(engine, environment, watches, directory=directory, lock=lock)

    def _connect(self) -> SharedConnection:
        return SharedConnection(self.engine.connect(), self.server)

    def _open_writer(self) -> tuple[SharedConnection, SharedWriter]:
        connection = self._connect()
        try:
            writer = SharedWriter(self._environment, self.watches, connection, self._listeners, self.health)
        except BaseException:
            connection.close()
            raise
        return connection, writer

    @property
    def write_problem(self) -> str | None:
        return self.health.problem or None

    @property
    def writes_suspended(self) -> bool:
        return self.health.writes_suspended

    def start(self) -> None:
        super().start()
        self._follower = self._environment.spawn("follower", self._follow)

    def read_followed(self) -> AbstractContextManager[Tx]:
        return self.writer.snapshot()

    def notice_commit(self) -> None:
        """Schedule a read of other servers' commits. Safe to call from any thread."""
        self._commit_signal.set()

    def _follow(self) -> None:
        while not self._closing.wait(MIN_FOLLOW_INTERVAL_SECONDS):
            self._commit_signal.wait(POLL_SECONDS)
            self._commit_signal.clear()
            try:
                if self._closing.is_set():
                    return
                if self.health.writes_suspended:
                    self.writer.probe()
                if self.writer.catch_up():
                    self.write(lambda _tx: None, background=True)
            except OutOfStep as error:
                self.on_out_of_step(error)
                return
            except StoreError:  # the database is unreachable, or the store is closing
                continue

    def close(self) -> None:
        self._closing.set()
        self._commit_signal.set()
        if self._follower is not None:
            self._follower.join(POLL_SECONDS)
        super().close()
