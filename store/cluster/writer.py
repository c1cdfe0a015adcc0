"""The writer of a database that other servers write to as well."""

# How servers take turns
#
# 1. A write transaction begins with the lock that all servers share.
# 2. It reads the commits of other servers since its last one. Followers get their notes, and the rows in memory are
#    dropped. From here on the server knows all that a sole writer would know, and the transaction runs as usual.
# 3. It appends its own notes to the log of commits. COMMIT frees the lock without waiting for the disk.
# 4. The flush makes this commit and all before it durable. Only then do listeners and callers hear of any of them.
#
# If the connection is lost during 3 or 4, the log of commits says later whether the transaction was stored. Its
# callers wait for that answer however long it takes: an error would tell them that nothing is stored.
#
# Once a call has missed its deadline, all other writes fail without being attempted, until `probe` succeeds.

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from rmctl.store.cluster import commits, note_texts
from rmctl.store.cluster.commits import Position
from rmctl.store.cluster.health import Health
from rmctl.store.db.cache import Cache
from rmctl.store.db.transaction import PinnedConnection, Tx, WatchTable, translate_error
from rmctl.store.db.writer import Batch, Listener, Request, Writer
from rmctl.store.environment import Environment
from rmctl.store.errors import Failed, OutOfStep, TransactionLost

BEHIND_SECONDS = 2.0
"""After so long without a transaction, a server catches up before it takes the lock: that may take a while."""
RECONNECT_SECONDS = 0.25


class SharedConnection(PinnedConnection):
    """The connection of one of several servers. These defaults suit a database whose COMMIT is durable."""

    def has_written(self) -> bool:
        """False only if the open transaction has changed nothing."""
        return True

    def announce(self) -> None:
        """Let the other servers know once the open transaction is committed."""

    def flush(self) -> None:
        """Make every commit durable that this connection has made or seen. Never connects again."""


class SharedWriter(Writer):
    """Followers, hooks and listeners get the notes of every server, in the order of the commits."""

    _connection: SharedConnection

    def __init__(
        self,
        environment: Environment,
        watches: WatchTable,
        connection: SharedConnection,
        listeners: list[Listener],
        health: Health,
    ) -> None:
        super().__init__(environment, watches, connection, listeners)
        self._health = health
        connection.begin(writing=True)
        tx = self._transaction()
        self.published = commits.position(tx, commits.head(tx))
        """The newest commit that listeners have got. It is durable."""
        connection.rollback()
        connection.flush()
        self._read = self.published
        """The newest commit that followers have got."""
        self._foreign: list[object] = []
        """The notes between both."""
        self._begun_at = environment.monotonic()

    def write_all(self, functions: Sequence[Callable[[Tx], Any]]) -> list[Request]:
        if self._health.writes_suspended and not self._stopping:
            requests = [Request(fn) for fn in functions]
            if self._refuse(requests):
                return requests
        return super().write_all(functions)

    def _commit(self, requests: list[Request]) -> None:
        if not self._refuse(requests):
            super()._commit(requests)

    def _refuse(self, requests: Sequence[Request]) -> bool:
        """Fail the requests if writes are suspended. Returns whether they are."""
        refusal = self._health.refusal()
        if refusal is None:
            return False
        self.failed_at = self._environment.monotonic()
        for request in requests:
            request.error = Failed(str(refusal))
        return True

    def probe(self) -> None:
        """Resume writes if the database grants the lock and confirms a commit. Raises Failed."""
        try:
            with self._exclusively():
                self._connection.begin(writing=True)
                self._read_foreign()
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
        """Catch up with the other servers without the lock, and show the state that followers have then.

        Raises Failed.
        """
        with self._exclusively():
            self._connection.begin(writing=False)
            self._read_foreign()
            yield Tx(self._connection, self._environment.now(), writable=False)
            self._roll_back()

    @contextmanager
    def _exclusively(self) -> Iterator[None]:
        """Use the writer's connection between two writes. Raises Failed."""
        with self.publishing:
            try:
                with self._rolled_back_on_error():
                    yield
            except TransactionLost as lost:
                self._note_failure(lost)
                raise (lost.__cause__ or lost) from None

    def catch_up(self) -> bool:
        """Returns whether a hook waits for a transaction. Raises Failed."""
        with self.snapshot():
            return any(hook.applies(()) for hook in self._hooks)

    def _note_failure(self, lost: TransactionLost) -> None:
        super()._note_failure(lost)
        if isinstance(lost.__cause__, Failed):
            self._health.record_failure(lost.__cause__)

    def _begin(self) -> None:
        if refusal := self._health.refusal():
            raise TransactionLost from refusal
        if self._followed or self._environment.monotonic() - self._begun_at > BEHIND_SECONDS:
            self._connection.begin(writing=False)
            self._read_foreign()
            self._roll_back()
        self._connection.begin(writing=True)
        self._read_foreign()

    def _read_foreign(self) -> None:
        try:
            newest, texts = commits.since(self._transaction(), self._read)
        except OutOfStep as error:
            raise TransactionLost from error
        notes = [note for text in texts for note in note_texts.decode(text)]
        if newest != self._read:
            self._read, self._cache = newest, Cache()
            self._foreign += notes
        if self._followed:
            self._reload_followers()
        elif notes:
            self._tell_followers(notes)
            self._followed = False
        for hook in self._hooks if notes else ():
            hook.applies(notes)
        self._begun_at = self._environment.monotonic()

    def _store(self, notes: Sequence[object]) -> None:
        text = note_texts.encode(notes)
        if not text and not self._connection.has_written():
            self._connection.commit()
            self._flush_foreign()
            return
        own = commits.append(self._transaction(), self._read, text)
        if text:
            self._connection.announce()
        try:
            self._connection.commit()
            self._connection.flush()
        except self._connection.errors:
            if not self._was_stored(own):
                self._forget_foreign()
                raise
        self._read = own
        self._health.record_success()
        self._publish_foreign()

    def _was_stored(self, own: Position) -> bool:
        """Ask until the database answers. The lock is free only once the lost transaction has ended."""
        deadline = self._environment.monotonic() + self._health.timeout_seconds
        while True:
            self._connection.rollback()
            self._refuse_waiting()
            try:
                self._connection.begin(writing=True)
                stored = commits.position(self._transaction(), own.number) == own
                self._connection.rollback()
                self._connection.flush()
            except self._connection.errors as error:
                self.failed_at = self._environment.monotonic()
                report = self._health.suspend if self.failed_at > deadline else self._health.record_failure
                report(translate_error(error))
            else:
                return stored
            if self._stopping:  # no caller can retry any more, and the suspension keeps this batch from running again
                unknown = Failed("the database was lost during a write, which it may have stored")
                self._health.suspend(unknown)
                raise TransactionLost from unknown
            self._environment.signal().wait(RECONNECT_SECONDS)

    def _refuse_waiting(self) -> None:
        """While writes are suspended, answer the callers that are queued behind the current transaction."""
        with self._lock:
            batch = self._open
            if batch.done is not None and self._refuse(batch.requests):
                self._open = Batch()
                batch.done.set()

    def _roll_back(self) -> None:
        """Followers that have seen undone writes are reloaded by the next transaction or snapshot."""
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
        """The database may have lost commits that were read and not flushed."""
        self._read, self._foreign, self._cache, self._followed = self.published, [], Cache(), True

    def _publish_foreign(self) -> None:
        notes, self._foreign, self.published = self._foreign, [], self._read
        for listener in self._listeners if notes else ():
            listener(notes)
