"""Group commit: writes that wait together share one transaction."""

# How a write runs
#
# `Writer.write(fn)` may be called from any thread. It returns once the work of `fn` is durable.
# 1. `write_all` adds the function to the open batch. If no write is in progress, the caller commits its own batch
#    (`_lead`). Otherwise it waits, and the writer task (`run`) commits everything that has gathered meanwhile.
# 2. `_answer` splits a batch into transactions of at most MAX_BATCH requests, and `_commit` carries out each of them.
# 3. `_run_all` begins the transaction and calls each function with a `Tx`. If one of them fails, the transaction is
#    rolled back and all run again, each in a savepoint, so that only the failing one is undone.
# 4. Followers are told what has changed, before it is committed.
# 5. Commit hooks run last in the same transaction. This is how resources are reconciled, and how workers claim what is
#    due, without a commit of their own.
# 6. Most rows reach the database together, some time after their function (`write_buffer.py`). If it refuses one, or
#    a hook fails, everything runs again without deferring, and each hook in a savepoint.
# 7. After COMMIT `_publish` hands the notes of all functions to the listeners. Only then do the callers return.

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from threading import Lock, RLock
from typing import Any, Protocol, TypeVar, cast

from rmctl.store.db.cache import Cache
from rmctl.store.db.transaction import PinnedConnection, Tx, WatchTable, translate_error
from rmctl.store.environment import Environment, Signal
from rmctl.store.errors import Failed, RunAgain, StoreError, TransactionLost, WriteInsideWrite

T = TypeVar("T")
MAX_BATCH = 256
CROWD = 4
"""From this many callers in a batch on, the writer waits for them to return with their next write."""
LINGER_SECONDS = 0.001
Listener = Callable[[Sequence[object]], None]


class CommitHook(Protocol):
    """A write that joins the transactions of other writes, so that it costs no commit of its own."""

    def applies(self, notes: Sequence[object]) -> bool:
        """Asked before each COMMIT, with the notes of the writes so far, those of earlier hooks included."""
        ...

    def run(self, tx: Tx) -> Any:
        """Runs SQL only, like the function of a caller. If it raises, the other writes are stored all the same."""
        ...

    def committed(self, result: Any) -> None:
        """Called with the result of the hook once it is durable."""
        ...


class Follower(Protocol):
    """Keeps a picture of the store in memory that shows an open transaction too: hooks decide on it."""

    def follow(self, notes: Sequence[object]) -> None:
        """Called with the notes of each complete part of a transaction, while the lock `publishing` is held."""
        ...

    def reload(self, tx: Tx) -> None:
        """Read everything again: writes were undone whose notes had been followed."""
        ...


class Request:
    """The function of one caller, and its result or error."""

    __slots__ = ("error", "fn", "notes", "result")

    def __init__(self, fn: Callable[[Tx], Any]) -> None:
        self.fn = fn
        self.result: Any = None
        self.error: BaseException | None = None
        self.notes: list[object] = []


class Batch:
    """Requests that arrived while the writer was busy; one signal wakes all of their callers."""

    __slots__ = ("callers", "done", "requests")

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.callers = 0
        self.done: Signal | None = None


class LostByHook(TransactionLost):
    """The database gave up the transaction while a hook ran."""


class Writer:
    """Carries out every write of a store, one transaction at a time.

    `Store.write` calls it from any thread. When a call returns, its work is durable and all listeners have seen it.
    When a call raises, nothing of it is stored, and writes that shared its transaction are not affected.
    """

    def __init__(
        self,
        environment: Environment,
        watches: WatchTable,
        connection: PinnedConnection,
        listeners: list[Listener],
    ) -> None:
        self._environment = environment
        self._watches = watches
        self._connection = connection
        self._listeners = listeners
        self._hooks: list[CommitHook] = []
        self._cache = Cache()
        self._followers: list[Follower] = []
        self._followed = False
        """Followers have got notes that are not committed."""
        self._lock = Lock()
        self._open = Batch()
        self._work = environment.signal()
        self._switch = environment.signal()
        """Always set: a point at which the simulation may run another task."""
        self._switch.set()
        self._gathered = environment.signal()
        self._expected = 0
        self._writing = False
        self._stopping = False
        self.publishing = RLock()
        """Held during a transaction, until every listener has seen its notes."""
        self.commits = 0
        self.failed_at = -math.inf
        """When the database last failed to write, by the monotonic clock. Heartbeats until then were not stored."""

    def write(self, fn: Callable[[Tx], T]) -> T:
        """Run `fn` in a shared transaction and return its result after COMMIT. If `fn` raises, nothing of it is stored.

        `fn` runs SQL only, may run several times, and changes nothing outside of the database.
        """
        (request,) = self.write_all((fn,))
        if request.error is not None:
            raise request.error
        return cast("T", request.result)

    def write_all(self, functions: Sequence[Callable[[Tx], Any]]) -> list[Request]:
        """Run several independent writes for the price of one: one that fails does not undo the others.

        Returns after COMMIT. Each request holds its result or its error.
        """
        if self._environment.in_transaction():
            raise WriteInsideWrite
        requests = [Request(fn) for fn in functions]
        if not requests:
            return []
        with self._lock:
            if self._stopping:
                raise StoreError("the store is closed")
            batch = self._open
            leads = not self._writing and not batch.requests
            batch.requests += requests
            batch.callers += 1
            if leads:
                self._writing, self._open = True, Batch()
            else:
                batch.done = batch.done or self._environment.signal()
                if batch.callers == self._expected:
                    self._gathered.set()
        if leads:
            self._lead(batch)
        else:
            assert batch.done is not None
            batch.done.wait()
        return requests

    def _lead(self, batch: Batch) -> None:
        """Commit the caller's own batch. Requests that arrived meanwhile are left to the writer task."""
        self._switch.wait()
        try:
            self._answer(batch)
        finally:
            with self._lock:
                self._writing = False
                hand_over = self._stopping or bool(self._open.requests)
            if hand_over:
                self._work.set()

    def _answer(self, batch: Batch) -> None:
        self._environment.enter_transaction()
        try:
            for start in range(0, len(batch.requests), MAX_BATCH):
                self._commit(batch.requests[start : start + MAX_BATCH])
        except BaseException as error:  # raised by a hook or a listener: no caller may take its write for complete
            for request in batch.requests:
                request.error = request.error or error
            raise
        finally:
            self._environment.leave_transaction()
            if batch.done is not None:
                batch.done.set()

    def _commit(self, requests: list[Request]) -> None:
        """Commit requests together, or one by one if the database gives up their transaction.

        If a hook was the reason, they are committed without hooks.
        """
        try:
            try:
                self._commit_together(requests)
            except LostByHook as lost:
                self._note_failure(lost)
                self._commit_together(requests, hooks=False)
        except TransactionLost as lost:
            if len(requests) == 1:
                requests[0].error = lost.__cause__ or lost
                self._note_failure(lost)
                return
            for request in requests:
                self._commit([request])

    def _note_failure(self, lost: TransactionLost) -> None:
        if isinstance(lost.__cause__, Failed):
            self.failed_at = self._environment.monotonic()

    def _commit_together(self, requests: list[Request], *, hooks: bool = True) -> None:
        """One transaction, then the listeners. Raises TransactionLost, with nothing stored, if it was given up."""
        try:
            self._run_and_commit(requests, hooks=hooks, deferring=True)
        except RunAgain:
            self._run_and_commit(requests, hooks=hooks, deferring=False)

    def _run_and_commit(self, requests: list[Request], *, hooks: bool, deferring: bool) -> None:
        with self.publishing:
            with self._rolled_back_on_error():
                if not self._run_all(requests, savepoints=False, deferring=deferring) and len(requests) > 1:
                    self._run_all(requests, savepoints=True, deferring=deferring)
                done = [request for request in requests if request.error is None]
                notes = [note for request in done for note in request.notes]
                ran = self._run_hooks(notes) if done and hooks else []
                if done:
                    self._connection.buffer.flush()
                    self._store(notes)
                else:
                    self._roll_back()
            if not done:
                return
            self._followed = False
            self._cache.committed()
            self.commits += 1
            self._publish([*done, *(request for _, request in ran)])
        for hook, request in ran:
            hook.committed(request.result)

    def _begin(self) -> None:
        self._connection.begin(writing=True)
        if self._followed:
            self._reload_followers()

    def _store(self, _notes: Sequence[object], /) -> None:
        """Commit the transaction that has made these notes, durably."""
        self._connection.commit()

    def _run_all(self, requests: list[Request], *, savepoints: bool, deferring: bool) -> bool:
        """Run requests, and leave the transaction open. Without savepoints the first failure ends it: then False.

        Failures are rare, and a savepoint costs as much as a statement.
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
        self._connection.buffer.flush()  # first: followers would have to read everything again if it fails
        for part, request in zip(parts, requests, strict=True):
            if request.error is None:
                part.tell_followers()
        return True

    def _run_hooks(self, notes: list[object]) -> list[tuple[CommitHook, Request]]:
        """Run the hooks that apply. Returns those that succeeded.

        They get savepoints only after a failure: within one, each further savepoint costs SQLite more than the last.
        """
        ran, buffer = [], self._connection.buffer
        for hook in self._hooks:
            if not hook.applies(notes):
                continue
            request, part = Request(hook.run), self._transaction()
            try:
                self._run_one(request, part, savepoint=not buffer.deferring)
            except RunAgain:
                raise
            except TransactionLost as lost:
                raise LostByHook from lost.__cause__
            if request.error is None:
                part.tell_followers()
                notes += request.notes
                ran.append((hook, request))
            elif buffer.deferring:
                raise buffer.give_up() from request.error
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
            follow=self._tell_followers,
            cache=self._cache,
        )

    def _run_one(self, request: Request, tx: Tx, *, savepoint: bool) -> None:
        request.error, request.notes = None, []
        try:
            request.result = tx.attempt(request.fn) if savepoint else request.fn(tx)
        except TransactionLost:
            raise
        except BaseException as error:  # any failure of the function, SystemExit too, belongs to its caller
            self._connection.buffer.check()
            if not self._connection.in_transaction:
                raise TransactionLost from translate_error(error)
            request.error = translate_error(error)
        else:
            request.notes = tx.notes

    @contextmanager
    def _rolled_back_on_error(self) -> Iterator[None]:
        """Roll back on any error. Errors of the database become TransactionLost."""
        try:
            yield
        except TransactionLost as lost:
            if isinstance(lost, RunAgain):  # the memory may have been wrong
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
        """Undo the transaction. If the database cannot be read now, followers are told by the next transaction."""
        self._connection.rollback()
        self._cache.undo()
        if self._followed:
            with suppress(*self._connection.errors):
                self._connection.begin(writing=False)
                self._reload_followers()
            self._connection.rollback()

    def _tell_followers(self, notes: Sequence[object]) -> None:
        self._followed = True
        for follower in self._followers:
            follower.follow(notes)

    def _reload_followers(self) -> None:
        """Let followers read the state of the open transaction."""
        tx = Tx(self._connection, self._environment.now(), writable=False)
        for follower in self._followers:
            follower.reload(tx)
        self._followed = False

    def _publish(self, done: list[Request]) -> None:
        notes = [note for request in done for note in request.notes]
        if notes:
            for listener in self._listeners:
                listener(notes)

    def add_follower(self, follower: Follower) -> None:
        self._followers.append(follower)

    def add_hook(self, hook: CommitHook) -> None:
        """Offer each transaction to a hook from now on."""
        self._hooks.append(hook)

    def run(self) -> None:
        """The writer task: commit the batches that gather while others commit, until `stop`, and then the last ones."""
        while True:
            self._work.wait()
            self._work.clear()
            while (batch := self._next()) is not None:
                try:
                    self._answer(batch)
                    self._gather(batch.callers)
                except BaseException:
                    self._work.set()
                    raise
                finally:
                    self._writing = False
            with self._lock:
                if self._stopping and not self._writing and not self._open.requests:
                    return

    def _next(self) -> Batch | None:
        with self._lock:
            batch = self._open
            if self._writing or not batch.requests:
                return None
            self._writing, self._open = True, Batch()
            return batch

    def _gather(self, callers: int) -> None:
        """Wait a moment for the callers that were just answered.

        Many of them are likely to write again at once. Without the wait, one half of them would always wait for the
        commit of the other half.
        """
        if callers < CROWD:
            return
        self._gathered.clear()
        with self._lock:
            self._expected = callers
            waits = self._open.callers < callers and not self._stopping
        if waits:
            self._gathered.wait(LINGER_SECONDS)
        self._expected = 0

    def stop(self) -> None:
        with self._lock:
            self._stopping = True
        self._work.set()
