"""The writer for a database that is shared with other servers."""

# Write protocol
#
# 1. A write transaction begins by taking the lock that all servers share.
# 2. It reads the commits that other servers have made since its last one, passes their notifications to followers, and
#    clears the cache. The server now has the same state as a sole writer would, and the transaction runs as usual.
# 3. It appends its own notifications to the commit log. COMMIT releases the lock without waiting for the disk.
# 4. The flush makes this commit and all earlier ones durable. Only then are listeners and callers notified.
#
# If the connection is lost during step 3 or 4, the commit log later shows whether the transaction was stored. Callers
# wait for that outcome indefinitely, because an error would imply that nothing was stored.
#
# Once a call has missed its deadline, all other writes fail without being attempted, until `probe` succeeds.

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

from rmctl.store.cluster import commits, notification_codec
from rmctl.store.cluster.commits import CommitPosition
from rmctl.store.cluster.health import WriterHealth
from rmctl.store.db.cache import Cache
from rmctl.store.db.transaction import PinnedConnection, Tx, WatchTable, translate_error
from rmctl.store.db.writer import Listener, WriteBatch, Writer, WriteRequest
from rmctl.store.environment import Environment
from rmctl.store.errors import Failed, OutOfStep, TransactionLost

T = TypeVar("T")
BEHIND_SECONDS = 2.0
"""The idle time after which a server catches up before taking the lock, because catching up may be slow."""
RECONNECT_SECONDS = 0.25


class SharedConnection(PinnedConnection):
    """One server's connection to a shared database. The default methods assume that COMMIT is durable."""

    def begin_with(self, read: Callable[[], T], *, writing: bool) -> T:
        """Begin a transaction, and return the result of `read`, which must only run queries."""
        self.begin(writing=writing)
        return read()

    def commit_and_flush(self) -> None:
        self.commit()
        self.flush()

    def has_written(self) -> bool:
        """Return False only if the open transaction has made no changes."""
        return True

    def is_lock_awaited(self) -> bool:
        """Return False only if no other connection is waiting for the write lock, which this one holds."""
        return True

    def announce(self) -> None:
        """Notify the other servers when the open transaction commits."""

    def flush(self) -> None:
        """Ensure that every commit this connection has made or seen is durable. Never reconnects."""


class SharedWriter(Writer):
    """Delivers the notifications of all servers to followers, hooks and listeners, in commit order."""

    _connection: SharedConnection

    def __init__(
        self,
        environment: Environment,
        watches: WatchTable,
        connection: SharedConnection,
        listeners: list[Listener],
        health: WriterHealth,
    ) -> None:
        super().__init__(environment, watches, connection, listeners)
        self._health = health
        connection.begin(writing=True)
        tx = self._transaction()
        self.published = commits.position(tx, commits.head(tx))
        """The newest commit delivered to listeners. It is always durable."""
        connection.rollback()
        connection.flush()
        self._read = self.published
        """The newest commit delivered to followers."""
        self._foreign: list[object] = []
        """The notifications from the commits between `published` and `_read`."""
        self._begun_at = environment.monotonic()

    def write_all(self, functions: Sequence[Callable[[Tx], Any]], *, background: bool = False) -> list[WriteRequest]:
        if self._health.writes_suspended and not self._stopping:
            requests = [WriteRequest(fn) for fn in functions]
            if self._reject_if_suspended(requests):
                return requests
        return super().write_all(functions, background=background)

    def is_awaited(self) -> bool:
        """Also return True for any write of another server, because the lock does not tell their kinds apart."""
        return super().is_awaited() or self._connection.is_lock_awaited()

    def _commit(self, requests: list[WriteRequest]) -> None:
        if not self._reject_if_suspended(requests):
            super()._commit(requests)

    def _reject_if_suspended(self, requests: Sequence[WriteRequest]) -> bool:
        """If writes are suspended, fail the requests and return True."""
        error = self._health.write_error()
        if error is None:
            return False
        self.failed_at = self._environment.monotonic()
        self.outages.record_failure(error)
        for request in requests:
            request.error = Failed(str(error))
        return True

    def probe(self) -> None:
        """Resume writes if the database grants the lock and confirms a commit. Raises Failed."""
        try:
            with self._exclusively():
                self._begin_caught_up(writing=True)
                self._connection.rollback()
                self._connection.flush()
                self._publish_foreign()
                self.failed_at = self._environment.monotonic()
                if not self._stopping:
                    self._health.resume()
        except Failed as failed:
            self._health.update_cause(failed)
            raise

    @contextmanager
    def snapshot(self) -> Iterator[Tx]:
        """Catch up with other servers without taking the lock, and yield a snapshot that matches the followers' state.

        Raises Failed.
        """
        with self._exclusively():
            self._begin_caught_up(writing=False)
            yield Tx(self._connection, self._environment.now(), writable=False)
            self._roll_back()

    @contextmanager
    def _exclusively(self) -> Iterator[None]:
        """Borrow the writer's connection between writes. Raises Failed."""
        with self.publishing:
            try:
                with self._rolled_back_on_error():
                    yield
            except TransactionLost as lost:
                self._record_failure(lost)
                raise (lost.__cause__ or lost) from None

    def catch_up(self) -> bool:
        """Read other servers' commits, and return True if a hook needs a transaction. Raises Failed."""
        with self.snapshot():
            return any(hook.applies(()) for hook in self._hooks)

    def _record_failure(self, lost: TransactionLost) -> None:
        super()._record_failure(lost)
        if isinstance(lost.__cause__, Failed):
            self._health.record_failure(lost.__cause__)

    def _begin(self) -> None:
        if error := self._health.write_error():
            raise TransactionLost from error
        if self._followed or self._environment.monotonic() - self._begun_at > BEHIND_SECONDS:
            self._begin_caught_up(writing=False)
            self._roll_back()
        self._begin_caught_up(writing=True)

    def _begin_caught_up(self, *, writing: bool) -> None:
        """Begin a transaction, and pass other servers' new commits to the followers."""
        try:
            newest, texts = self._connection.begin_with(
                lambda: commits.since(self._transaction(), self._read), writing=writing
            )
        except OutOfStep as error:
            raise TransactionLost from error
        notifications = [notification for text in texts for notification in notification_codec.decode(text)]
        if newest != self._read:
            self._read, self._cache = newest, Cache()
            self._foreign += notifications
        if self._followed:
            self._reload_followers()
        elif notifications:
            self._notify_followers(notifications)
            self._followed = False
        for hook in self._hooks if notifications else ():
            hook.applies(notifications)
        self._begun_at = self._environment.monotonic()

    def _store(self, notifications: Sequence[object]) -> None:
        text = notification_codec.encode(notifications)
        if not text and not self._connection.has_written():
            self._connection.commit()
            self._flush_foreign()
            return
        position = commits.append(self._transaction(), self._read, text)
        if text:
            self._connection.announce()
        try:
            self._connection.commit_and_flush()
        except self._connection.errors:
            if not self._was_stored(position):
                self._forget_foreign()
                raise
        self._read = position
        self._health.record_success()
        self.outages.record_success()
        self._publish_foreign()

    def _was_stored(self, position: CommitPosition) -> bool:
        """Return True if the commit was stored, retrying until the database responds.

        Taking the write lock guarantees that the interrupted transaction has either committed or rolled back.
        """
        deadline = self._environment.monotonic() + self._health.timeout_seconds
        while True:
            self._connection.rollback()
            self._reject_queued()
            try:
                self._connection.begin(writing=True)
                stored = commits.position(self._transaction(), position.number) == position
                self._connection.rollback()
                self._connection.flush()
            except self._connection.errors as error:
                self.failed_at = self._environment.monotonic()
                report = self._health.suspend if self.failed_at > deadline else self._health.record_failure
                report(translate_error(error))
                self.outages.record_failure(translate_error(error))
            else:
                return stored
            if self._stopping:  # callers can no longer retry, and suspending stops this batch from rerunning
                unknown = Failed("lost the database connection during a write, which may or may not be stored")
                self._health.suspend(unknown)
                raise TransactionLost from unknown
            self._environment.signal().wait(RECONNECT_SECONDS)

    def _reject_queued(self) -> None:
        """While writes are suspended, fail the requests that are queued behind the current transaction."""
        with self._lock:
            batch = self._open
            if batch.done is not None and self._reject_if_suspended(batch.requests):
                self._open = WriteBatch()
                batch.done.set()

    def _roll_back(self) -> None:
        """Roll back. Followers that saw rolled-back writes are reloaded by the next transaction or snapshot."""
        self._connection.rollback()
        self._cache.undo()
        with suppress(*self._connection.errors):
            self._flush_foreign()

    def _flush_foreign(self) -> None:
        if self._read != self.published:
            try:
                self._connection.flush()
            except self._connection.errors:
                self._forget_foreign()
                raise
            self._publish_foreign()

    def _forget_foreign(self) -> None:
        """Discard commits that were read but not flushed, because the database may have lost them."""
        self._read, self._foreign, self._cache, self._followed = self.published, [], Cache(), True

    def _publish_foreign(self) -> None:
        notifications, self._foreign, self.published = self._foreign, [], self._read
        for listener in self._listeners if notifications else ():
            listener(notifications)
