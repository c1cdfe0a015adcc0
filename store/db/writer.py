"""Group commit: concurrent writes share one transaction."""

# Life of a write
#
# `Writer.write(fn)` may be called from any thread. It returns once the changes made by `fn` are durable.
# 1. `write_all` adds the function to the open batch. If no write is in progress, the caller commits its own batch
#    (`_lead`). Otherwise it waits, and the writer task (`run`) commits everything that has accumulated.
# 2. `_process` splits a batch into transactions of at most MAX_BATCH requests, and `_commit` runs each of them.
# 3. `_run_all` begins the transaction and calls each function with a `Tx`. If one of them fails, the transaction is
#    rolled back and all are rerun, each in a savepoint, so that only the failing one is undone.
# 4. Followers are notified of the changes before they are committed.
# 5. Commit hooks run last, in the same transaction. This is how resources are reconciled, and how workers claim ready
#    work, without a separate commit.
# 6. Most rows are sent to the database in batches, after their function has returned (`write_buffer.py`). If the
#    database rejects one, or a hook fails, everything is rerun without deferring, with each hook in a savepoint.
# 7. After COMMIT, `_publish` delivers all notifications to the listeners. Only then do the callers return.

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Lock, RLock
from typing import Any, Protocol, TypeVar, cast

from rmctl.store.db.cache import Cache
from rmctl.store.db.outage import OutageTracker
from rmctl.store.db.reserve import Reserve
from rmctl.store.db.transaction import PinnedConnection, Tx, WatchTable, translate_error
from rmctl.store.environment import Environment, Signal
from rmctl.store.errors import Failed, Full, RetryTransaction, StoreError, TransactionLost, WriteInsideWrite

T = TypeVar("T")
MAX_BATCH = 256
LINGER_MIN_CALLERS = 4
"""The minimum number of callers in a batch for the writer to wait briefly for their next writes."""
LINGER_SECONDS = 0.001
Listener = Callable[[Sequence[object]], None]


class CommitHook(Protocol):
    """A write that piggybacks on other writes' transactions, so that it needs no separate commit."""

    def applies(self, notifications: Sequence[object]) -> bool:
        """Return True if the hook should run.

        Called before each COMMIT with the transaction's notifications so far, including those of earlier hooks.
        """
        ...

    def run(self, tx: Tx) -> Any:
        """Run the hook, which may only execute SQL. If it raises, the other writes are still committed."""
        ...

    def committed(self, result: Any) -> None:
        """Called with the hook's result once it is durable."""
        ...


class Follower(Protocol):
    """An in-memory view of the store that includes the open transaction's changes, for hooks to base decisions on."""

    def follow(self, notifications: Sequence[object]) -> None:
        """Called with the notifications of each completed subtransaction, while the `publishing` lock is held."""
        ...

    def reload(self, tx: Tx) -> None:
        """Rebuild the view from scratch, because writes that it had applied were rolled back."""
        ...


class WriteRequest:
    """One caller's write function, and its result or error."""

    __slots__ = ("error", "fn", "notifications", "result")

    def __init__(self, fn: Callable[[Tx], Any]) -> None:
        self.fn = fn
        self.result: Any = None
        self.error: BaseException | None = None
        self.notifications: list[object] = []

    def get_result(self) -> Any:
        """Return the write's result, or raise its error."""
        if self.error is not None:
            raise self.error
        return self.result


class WriteBatch:
    """Requests that arrived while the writer was busy; one signal wakes all of their callers."""

    __slots__ = ("callers", "done", "is_awaited", "requests")

    def __init__(self) -> None:
        self.requests: list[WriteRequest] = []
        self.callers = 0
        self.is_awaited = False
        """True if any request is not a background write."""
        self.done: Signal | None = None


class LostByHook(TransactionLost):
    """The database aborted the transaction while a hook was running."""


class Writer:
    """Executes all of a store's writes, one transaction at a time.

    `Store.write` calls it from any thread. When a call returns, its work is durable and all listeners have seen it.
    When a call raises, none of its changes are stored, and other writes in the same transaction are not affected.
    """

    def __init__(
        self,
        environment: Environment,
        watches: WatchTable,
        connection: PinnedConnection,
        listeners: list[Listener],
        cache: Cache | None = None,
    ) -> None:
        self._environment = environment
        self._watches = watches
        self._connection = connection
        self._listeners = listeners
        self._hooks: list[CommitHook] = []
        self._cache = cache or Cache()
        self._followers: list[Follower] = []
        self._followed = False
        """True if followers have received notifications that are not yet committed."""
        self._lock = Lock()
        self._open = WriteBatch()
        self._is_current_awaited = False
        self._work = environment.signal()
        self._switch = environment.signal()
        """Always set. Waiting on it gives the simulation a point at which to switch tasks."""
        self._switch.set()
        self._gathered = environment.signal()
        self._expected = 0
        self._writing = False
        self._stopping = False
        self.publishing = RLock()
        """Held from the start of a transaction until every listener has seen its notifications."""
        self.commits = 0
        self.failed_at = -math.inf
        """The monotonic time of the last failed write. Heartbeats before that time may not have been stored."""
        self.outages = OutageTracker(environment)
        self.reserve: Reserve | None = None
        self._changes_at_begin = 0

    def write(self, fn: Callable[[Tx], T], *, background: bool = False) -> T:
        """Run `fn` in a shared transaction and return its result after COMMIT. If `fn` raises, it is rolled back.

        `fn` may be run several times, so it must only execute SQL and have no side effects outside the database.
        """
        (request,) = self.write_all((fn,), background=background)
        return cast("T", request.get_result())

    def write_all(self, functions: Sequence[Callable[[Tx], Any]], *, background: bool = False) -> list[WriteRequest]:
        """Run several independent writes with a single commit. A failing write does not roll back the others.

        Returns after COMMIT. Each request holds its result or its error. A `background` write holds up no client
        and renews no lease, so hooks need not hurry for it.
        """
        if self._environment.in_transaction():
            raise WriteInsideWrite
        requests = [WriteRequest(fn) for fn in functions]
        if not requests:
            return []
        with self._lock:
            if self._stopping:
                raise StoreError("the store is closed")
            batch = self._open
            is_leader = not self._writing and not batch.requests
            batch.requests += requests
            batch.callers += 1
            batch.is_awaited |= not background
            if is_leader:
                self._writing, self._open = True, WriteBatch()
            else:
                batch.done = batch.done or self._environment.signal()
                if batch.callers == self._expected:
                    self._gathered.set()
        if is_leader:
            self._lead(batch)
        else:
            assert batch.done is not None
            batch.done.wait()
        return requests

    def is_awaited(self) -> bool:
        """Return True if the open transaction contains or holds up a write, other than a background write.

        Only a hook may call this.
        """
        return self._is_current_awaited or self._open.is_awaited

    def _lead(self, batch: WriteBatch) -> None:
        """Commit the caller's own batch. Requests that arrived in the meantime are left to the writer task."""
        self._switch.wait()
        try:
            self._process(batch)
        finally:
            with self._lock:
                self._writing = False
                hand_over = self._stopping or bool(self._open.requests)
            if hand_over:
                self._work.set()

    def _process(self, batch: WriteBatch) -> None:
        self._is_current_awaited = batch.is_awaited
        self._environment.enter_transaction()
        try:
            for start in range(0, len(batch.requests), MAX_BATCH):
                self._commit(batch.requests[start : start + MAX_BATCH])
        except BaseException as error:  # raised by a hook or a listener: no caller may assume that its write succeeded
            for request in batch.requests:
                request.error = request.error or error
            raise
        finally:
            self._environment.leave_transaction()
            if batch.done is not None:
                batch.done.set()

    def _commit(self, requests: list[WriteRequest]) -> None:
        """Commit the requests together, falling back to one at a time if the database aborts the transaction.

        If a hook caused the abort, they are committed without hooks.
        """
        try:
            try:
                self._commit_together(requests)
            except LostByHook as lost:
                self._record_failure(lost)
                self._commit_together(requests, hooks=False)
        except TransactionLost as lost:
            if isinstance(lost.__cause__, Full) and self.reserve is not None and self.reserve.release():
                self._commit(requests)
                return
            if len(requests) == 1:
                requests[0].error = lost.__cause__ or lost
                self._record_failure(lost)
                return
            for request in requests:
                self._commit([request])

    def _record_failure(self, lost: TransactionLost) -> None:
        if isinstance(lost.__cause__, Failed):
            self.failed_at = self._environment.monotonic()
            self._record_outage(lost.__cause__)

    def _record_outage(self, error: Failed) -> None:
        self.outages.record_failure(error)
        if self.reserve is not None:  # SQLite reports an exceeded quota as an I/O error
            self.reserve.release()

    def _commit_together(self, requests: list[WriteRequest], *, hooks: bool = True) -> None:
        """Run one transaction, then notify listeners. Raises TransactionLost, with nothing stored, if it is aborted."""
        try:
            self._run_and_commit(requests, hooks=hooks, deferring=True)
        except RetryTransaction:
            self._run_and_commit(requests, hooks=hooks, deferring=False)

    def _run_and_commit(self, requests: list[WriteRequest], *, hooks: bool, deferring: bool) -> None:
        with self.publishing:
            with self._rolled_back_on_error():
                if not self._run_all(requests, savepoints=False, deferring=deferring) and len(requests) > 1:
                    self._run_all(requests, savepoints=True, deferring=deferring)
                succeeded = [request for request in requests if request.error is None]
                notifications = [notification for request in succeeded for notification in request.notifications]
                ran = self._run_hooks(notifications) if succeeded and hooks else []
                if succeeded:
                    self._connection.buffer.flush()
                    self._store(notifications)
                else:
                    self._roll_back()
            if not succeeded:
                return
            self._followed = False
            self._cache.committed()
            self.commits += 1
            self._publish([*succeeded, *(request for _, request in ran)])
        for hook, request in ran:
            hook.committed(request.result)

    def _begin(self) -> None:
        self._connection.begin(writing=True)
        self._changes_at_begin = self._connection.driver.total_changes
        if self._followed:
            self._reload_followers()

    def _store(self, _notes: Sequence[object], /) -> None:
        """Durably commit the transaction that produced these notifications."""
        self._connection.commit()
        if self.outages.is_failing and self._connection.driver.total_changes != self._changes_at_begin:
            self.outages.record_success()  # an empty transaction commits even on a full disk

    def _run_all(self, requests: list[WriteRequest], *, savepoints: bool, deferring: bool) -> bool:
        """Run the requests and leave the transaction open. Without savepoints, roll back and return False on a failure.

        Savepoints are skipped on the first try, because failures are rare and each one costs as much as a statement.
        """
        self._begin()
        self._connection.buffer.deferring = deferring
        parts = []
        for request in requests:
            part = self._transaction()
            parts.append(part)
            self._run_one(request, part, savepoint=savepoints)
            if request.error is not None and not savepoints:
                self._roll_back()
                return False
        self._connection.buffer.flush()  # before notifying followers, which would have to reload if this failed
        for part, request in zip(parts, requests, strict=True):
            if request.error is None:
                part.notify_followers()
        return True

    def _run_hooks(self, notifications: list[object]) -> list[tuple[CommitHook, WriteRequest]]:
        """Run the hooks that apply, and return those that succeeded.

        Hooks run in savepoints only when the transaction is rerun after a failure, because nested savepoints are
        expensive in SQLite.
        """
        ran, buffer = [], self._connection.buffer
        for hook in self._hooks:
            if not hook.applies(notifications):
                continue
            request, part = WriteRequest(hook.run), self._transaction()
            try:
                self._run_one(request, part, savepoint=not buffer.deferring)
            except RetryTransaction:
                raise
            except TransactionLost as lost:
                raise LostByHook from lost.__cause__
            if request.error is None:
                part.notify_followers()
                notifications += request.notifications
                ran.append((hook, request))
            elif buffer.deferring:
                raise buffer.abort() from request.error
            elif self._followed:
                self._reload_followers()
        return ran

    def _transaction(self) -> Tx:
        environment = self._environment
        return Tx(
            self._connection,
            environment.now(),
            writable=True,
            new_uuid=environment.uuid,
            watches=self._watches,
            follow=self._notify_followers,
            cache=self._cache,
        )

    def _run_one(self, request: WriteRequest, tx: Tx, *, savepoint: bool) -> None:
        request.error, request.notifications = None, []
        try:
            request.result = tx.attempt(request.fn) if savepoint else request.fn(tx)
        except TransactionLost:
            raise
        except BaseException as error:  # every exception, even SystemExit, goes to the function's caller
            self._connection.buffer.check()
            if not self._connection.in_transaction:
                raise TransactionLost from translate_error(error)
            request.error = translate_error(error)
            if isinstance(request.error, Full):
                self._record_outage(request.error)
        else:
            request.notifications = tx.notifications

    @contextmanager
    def _rolled_back_on_error(self) -> Iterator[None]:
        """Roll back on any error, and convert database errors to TransactionLost."""
        try:
            yield
        except TransactionLost as lost:
            if isinstance(lost, RetryTransaction):  # the cache may have been stale
                self._cache.clear()
            self._roll_back()
            raise
        except self._connection.errors as error:
            self._roll_back()
            raise TransactionLost from translate_error(error)
        except BaseException:
            self._roll_back()
            raise

    def _roll_back(self) -> None:
        """Roll back and reload followers. If the database is unreadable, the next transaction reloads them."""
        self._connection.rollback()
        self._cache.undo()
        if self._followed:
            with suppress(*self._connection.errors):
                self._connection.begin(writing=False)
                self._reload_followers()
            self._connection.rollback()

    def _notify_followers(self, notifications: Sequence[object]) -> None:
        self._followed = True
        for follower in self._followers:
            follower.follow(notifications)

    def _reload_followers(self) -> None:
        """Reload the followers from the open transaction."""
        tx = Tx(self._connection, self._environment.now(), writable=False)
        for follower in self._followers:
            follower.reload(tx)
        self._followed = False

    def _publish(self, succeeded: list[WriteRequest]) -> None:
        notifications = [notification for request in succeeded for notification in request.notifications]
        if notifications:
            for listener in self._listeners:
                listener(notifications)

    def add_follower(self, follower: Follower) -> None:
        self._followers.append(follower)

    def add_hook(self, hook: CommitHook, *, first: bool = False) -> None:
        """Register a hook for all future transactions. A hook sees the notifications only of those before it."""
        self._hooks = [hook, *self._hooks] if first else [*self._hooks, hook]

    def run(self) -> None:
        """Run the writer task, which commits the batches that accumulate during other commits. Drains on `stop`."""
        while True:
            self._work.wait()
            self._work.clear()
            while (batch := self._next()) is not None:
                try:
                    self._process(batch)
                    self._linger(batch.callers)
                except BaseException:
                    self._work.set()
                    raise
                finally:
                    self._writing = False
            with self._lock:
                if self._stopping and not self._writing and not self._open.requests:
                    return

    def _next(self) -> WriteBatch | None:
        with self._lock:
            batch = self._open
            if self._writing or not batch.requests:
                return None
            self._writing, self._open = True, WriteBatch()
            return batch

    def _linger(self, callers: int) -> None:
        """Wait briefly for the callers of the previous batch to submit their next writes.

        Many of them are likely to write again immediately. Without the wait, half of them would always be waiting for
        the other half's commit.
        """
        if callers < LINGER_MIN_CALLERS:
            return
        self._gathered.clear()
        with self._lock:
            self._expected = callers
            should_wait = self._open.callers < callers and not self._stopping
        if should_wait:
            self._gathered.wait(LINGER_SECONDS)
        self._expected = 0

    def stop(self) -> None:
        with self._lock:
            self._stopping = True
        self._work.set()
