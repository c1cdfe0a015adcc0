"""Runs store operations off the event loop, and notifies open streams of commits."""

from __future__ import annotations

import asyncio
import gc
import math
import threading
import time
import uuid
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import NamedTuple, TypeVar, cast

from rmctl.api.agents.batching import results_or_errors
from rmctl.api.http.problems import Problem, RequestTimedOut
from rmctl.api.http.requester import current_user, while_connected
from rmctl.api.http.write_groups import KeyedGroups, Write, WriteGroups
from rmctl.controllers.definitions.server.definitions import (
    Readings,
    collect_unresolved,
    sharing_readings,
    validate_together,
    with_readings,
)
from rmctl.controllers.runtime.outcomes import Stopped
from rmctl.resources.kind import SourceChanged, Unresolved
from rmctl.store.db.read_ahead import ReadAhead, ReadSet
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft
from rmctl.store.errors import Failed, OutcomeUnknown, RehearsalOutdated
from rmctl.store.notifications import ResourceDeleted, ResourceWritten, RevisionAdded
from rmctl.store.store import Store, notifications_of

T = TypeVar("T")
Item = TypeVar("Item")
READER_THREADS = 4
MAX_ATTEMPTS = 5
"""If a write is still unresolved after this many attempts, its definition file is assumed to keep changing."""
RETRY_SECONDS = 1.0
WRITER_THREADS = 32
"""Writer threads mostly wait, for the store's writer or for a definition file."""
MAX_CUSTOM_GROUPS = 16
GROUP_VALIDATION_SECONDS = 2.0
"""How long a group waits for its definition. After that, each of its writes waits alone."""
DRAFT_THREADS = 3
DRAFT_THREADS_PER_USER = 2
MAX_DRY_RUNS = 64
DRAFT_TIMEOUT_SECONDS = 50.0
"""How long a draft waits for a thread."""
DRAFT_CPU_SECONDS = 150.0
"""The limit is CPU time, so that load on the machine cannot cause a running draft to time out."""
LARGE_PLAN_CPU_SECONDS = 5.0
"""A large plan's garbage takes over a second to collect, which must not be left to happen inside a large write."""
SLICE_SECONDS = 0.05
"""The CPU time that a draft may use before it yields to the writer."""
SLICE_ITEMS = 500
"""The items that `Threads.map` processes before it yields to the writer."""
YIELD_SECONDS = 0.25
WRITE_CHECK_SECONDS = 0.5
MAX_UNSEEN_REVISIONS = 500
"""A watch of a quiet kind must still advance, or the log would be compacted past it. The minimum retention is 1,000."""
RESOURCE_CHANGES = (ResourceWritten, ResourceDeleted)
WriteWrapper = Callable[[Write, Tx], object]
"""Calls the write function with the transaction, and returns its result."""
_wrapper: ContextVar[WriteWrapper | None] = ContextVar("write_wrapper", default=None)


@contextmanager
def around_writes(wrapper: WriteWrapper) -> Iterator[None]:
    """Wrap the current task's writes and dry runs, inside their transactions.

    This lets the caller of a route add a precondition that cannot race with the write, or inspect its draft.
    """
    token = _wrapper.set(wrapper)
    try:
        yield
    finally:
        _wrapper.reset(token)


def _yield_to_writer(store: Store) -> None:
    """The writer releases the GIL on every statement, and would have to reacquire it from this CPU-bound thread."""
    if store.publishing.acquire(timeout=YIELD_SECONDS):
        store.publishing.release()


class _Pacer:
    """Called at a draft's checkpoints to yield to the writer and enforce the request's deadline."""

    def __init__(self, store: Store, is_stopped: Callable[[], bool]) -> None:
        self._store = store
        self._is_stopped = is_stopped
        self._cpu_deadline = 0.0
        self._slice_ends = 0.0
        """The end of the slice, in CPU time. With a busy writer, most wall-clock time is spent waiting for the GIL."""
        self._check_at = 0.0
        """The earliest monotonic time at which the slice can end. That clock is much cheaper to read than CPU time."""

    def start(self) -> None:
        """Start the CPU timer. Must be called on the draft's thread."""
        self._cpu_deadline = time.thread_time() + DRAFT_CPU_SECONDS
        self._slice_ends = time.thread_time() + SLICE_SECONDS

    def __call__(self) -> None:
        if time.monotonic() < self._check_at:
            return
        if self._is_stopped():
            raise Stopped
        used = time.thread_time()
        if used > self._cpu_deadline:
            raise RequestTimedOut(DRAFT_CPU_SECONDS)
        if used >= self._slice_ends:
            _yield_to_writer(self._store)
            self._slice_ends = used + SLICE_SECONDS
        self._check_at = time.monotonic() + self._slice_ends - used


class _DraftPool:
    """Runs drafts on a small thread pool, of which each user gets only a part."""

    def __init__(
        self, store: Store, name: str, collect_after_seconds: float = math.inf, max_pending: float = math.inf
    ) -> None:
        self._store, self._collect_after_seconds = store, collect_after_seconds
        self._threads = ThreadPoolExecutor(DRAFT_THREADS, name)
        self._max_pending = max_pending
        self._pending: Counter[str] = Counter()
        self._shares: dict[str, asyncio.Semaphore] = defaultdict(lambda: asyncio.Semaphore(DRAFT_THREADS_PER_USER))
        self._stopped = False

    @property
    def pending(self) -> int:
        """The number of running and queued drafts."""
        return self._pending.total()

    async def run(self, fn: Callable[[Tx], T], reads: ReadSet | None = None) -> T:
        """A full queue still takes a user's first draft. If cancelled, the draft stops at its next checkpoint."""
        user = current_user()
        if self.pending >= self._max_pending and user in self._pending:  # each holds its documents in memory
            message = f"{self._max_pending} plans and dry runs are already in progress"
            raise Problem(429, "TooManyRequests", message, hint="retry in a few seconds", retry_after=5)
        self._pending[user] += 1
        try:
            return await self._run_within(self._shares[user], fn, reads)
        finally:
            self._pending[user] -= 1
            if not self._pending[user]:
                del self._pending[user], self._shares[user]

    async def _run_within(self, share: asyncio.Semaphore, fn: Callable[[Tx], T], reads: ReadSet | None) -> T:
        abandoned, queued_at = threading.Event(), time.monotonic()
        call = partial(self._run, _Pacer(self._store, lambda: self._stopped or abandoned.is_set()), fn, reads)
        try:
            async with asyncio.timeout(DRAFT_TIMEOUT_SECONDS):
                await share.acquire()
        except TimeoutError:
            raise RequestTimedOut(DRAFT_TIMEOUT_SECONDS) from None
        waited_seconds = time.monotonic() - queued_at
        result = asyncio.ensure_future(run_queued(self._threads, call, DRAFT_TIMEOUT_SECONDS, waited_seconds))
        try:
            await asyncio.wait({result})
        except asyncio.CancelledError:
            abandoned.set()
            # The thread counts against its user until it has stopped, or hanging up would be a way to get another.
            await asyncio.gather(result, return_exceptions=True)
            raise
        finally:
            share.release()
        return result.result()

    def _run(self, pacer: _Pacer, fn: Callable[[Tx], T], reads: ReadSet | None) -> T:
        pacer.start()
        pacer()

        def on_draft(attempt: Callable[[Tx], T]) -> T:
            with self._store.read() as snapshot:
                return attempt(Draft(snapshot, lambda: str(uuid.uuid4()), pacer, reads))

        began = time.thread_time()
        try:
            return write_resolved(on_draft, fn)
        finally:
            if time.thread_time() - began >= self._collect_after_seconds:
                gc.collect()

    def stop(self) -> None:
        self._stopped = True

    def close(self) -> None:
        self.stop()
        self._threads.shutdown(wait=False, cancel_futures=True)


class CustomWrite(NamedTuple):
    """Marks a write of a custom resource. Each definition has its own group, so that no other write waits for it."""

    kind: str
    project: str
    propose: Callable[[], None]
    """Raises Unresolved if the spec is known before the write, and has not been validated."""


class Threads:
    """Runs store reads and writes in worker threads, so that routes never block the event loop.

    A read sees a single snapshot. A write is durable once it returns. A write function may run more than once, so it
    must have no side effects outside the store.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._readers = ThreadPoolExecutor(READER_THREADS, "http-read")
        self._writers = ThreadPoolExecutor(WRITER_THREADS, "http-write")
        self._groups: dict[asyncio.AbstractEventLoop, WriteGroups[Write]] = defaultdict(
            lambda: WriteGroups(self._write_all)
        )
        self._custom_groups: dict[asyncio.AbstractEventLoop, KeyedGroups[tuple[Write, CustomWrite]]] = defaultdict(
            lambda: KeyedGroups(self._write_all_custom, MAX_CUSTOM_GROUPS)
        )
        self._dry_runs = _DraftPool(store, "http-plan", LARGE_PLAN_CPU_SECONDS, MAX_DRY_RUNS)
        self._rehearsals = _DraftPool(store, "http-rehearse")
        """Separate from the dry-run pool, so that viewers cannot delay real writes."""

    async def read(self, fn: Callable[[Tx], T]) -> T:
        def snapshot() -> T:
            with self._store.read() as tx:
                return fn(tx)

        return await asyncio.get_running_loop().run_in_executor(self._readers, snapshot)

    async def map(self, fn: Callable[[Item], T], items: Sequence[Item]) -> list[T]:
        """Apply `fn` to many items in a worker thread, without holding up the writer."""

        def map_in_slices() -> list[T]:
            results: list[T] = []
            for start in range(0, len(items), SLICE_ITEMS):
                if start:
                    _yield_to_writer(self._store)
                results += map(fn, items[start : start + SLICE_ITEMS])
            return results

        return await asyncio.to_thread(map_in_slices)

    async def write(
        self, fn: Callable[[Tx], T], *, dry_run: bool = False, rehearse: bool = False, custom: CustomWrite | None = None
    ) -> T:
        """Run `fn` in a write transaction. A dry run uses a `Draft` instead, and never involves the writer.

        A dry run stops, and raises ClientDisconnect, if its caller hangs up.

        If `rehearse` is true, `fn` first runs on a draft, so that a rejected request never takes the write lock. The
        real write then reuses the draft's merges and validation (`memo.py`) and batches its lookups (`read_ahead.py`).
        `fn` may raise RehearsalOutdated a limited number of times to repeat the draft run.
        """
        if (wrapper := _wrapper.get()) is not None:
            fn = cast("Callable[[Tx], T]", partial(wrapper, fn))
        if dry_run:
            return await while_connected(self._dry_runs.run(fn))
        return await (self._write_rehearsed(fn) if rehearse else self._write_grouped(fn, custom))

    async def _write_rehearsed(self, fn: Callable[[Tx], T]) -> T:
        reads = ReadSet()
        with_read_ahead = partial(_with_read_ahead, fn, reads)
        while True:
            await self._rehearsals.run(fn, reads)
            gc.disable()  # the transaction allocates enough to start several collections, and other writes would wait
            try:
                with suppress(RehearsalOutdated):
                    return await self.run_writing(partial(write_resolved, self._store.write, with_read_ahead))
            finally:
                gc.enable()

    async def _write_grouped(self, fn: Callable[[Tx], T], custom: CustomWrite | None) -> T:
        """A write whose spec its group has not validated leaves the group, so that the others do not wait for it."""
        loop = asyncio.get_running_loop()
        try:
            if custom is not None and (own := self._custom_groups[loop].find((custom.kind, custom.project))):
                return cast("T", await own.store((fn, custom)))
            return cast("T", await self._groups[loop].store(fn))
        except Unresolved as unresolved:
            await self.run_writing(unresolved.resolve)
        return await self.run_writing(partial(write_resolved, self._store.write, fn))

    async def _write_all(self, functions: list[Write]) -> list[object]:
        requests = await self.run_writing(partial(self._store.write_all, functions))
        return [request.error or request.result for request in requests]

    async def _write_all_custom(self, writes: list[tuple[Write, CustomWrite]]) -> list[object]:
        """Validate the new specs together and write. Then do the same for the specs that only the writes revealed."""
        readings: Readings = {}
        functions: list[Write] = [partial(with_readings, fn, readings) for fn, _ in writes]
        is_validated = await self._validate_in_time(partial(_validate_ahead, [each for _, each in writes], readings))
        results = await self._write_all(functions)
        unresolved = {index: result for index, result in enumerate(results) if isinstance(result, Unresolved)}
        if (
            unresolved
            and is_validated
            and await self._validate_in_time(partial(validate_together, unresolved.values()))
        ):
            # The other writes are committed, so an error must not become their result.
            retried = await results_or_errors(self._write_all, [functions[index] for index in unresolved])
            for index, result in zip(unresolved, retried, strict=True):
                results[index] = result
        return results

    async def _validate_in_time(self, validate: Callable[[], object]) -> bool:
        """Return False on a timeout or an error, which each write then meets again on its own."""
        validation = asyncio.get_running_loop().run_in_executor(self._writers, validate)
        await asyncio.wait({validation}, timeout=GROUP_VALIDATION_SECONDS)
        return not validation.cancel() and not validation.cancelled() and validation.exception() is None

    async def run_writing(self, call: Callable[[], T]) -> T:
        """Run a call that writes to the store. Raises OutcomeUnknown if the database stops responding."""
        return await await_write(self._store, asyncio.get_running_loop().run_in_executor(self._writers, call))

    def stop_dry_runs(self) -> None:
        """Make current and future dry runs raise Stopped, so that a shutdown does not wait for them."""
        self._dry_runs.stop()

    def close(self) -> None:
        self._close_groups(self._groups)
        self._close_groups(self._custom_groups)
        self._readers.shutdown(wait=False, cancel_futures=True)
        self._writers.shutdown(wait=False, cancel_futures=True)
        self._dry_runs.close()
        self._rehearsals.close()

    @staticmethod
    def _close_groups(by_loop: Mapping[asyncio.AbstractEventLoop, WriteGroups[T] | KeyedGroups[T]]) -> None:
        for loop, groups in by_loop.items():
            with suppress(RuntimeError):  # the event loop is already closed
                loop.call_soon_threadsafe(groups.close)


async def run_queued(
    threads: ThreadPoolExecutor, call: Callable[[], T], timeout_seconds: float, waited_seconds: float = 0.0
) -> T:
    """Run a call in a thread. Raises RequestTimedOut, and never makes the call, if no thread takes it up in time."""
    queued = threads.submit(call)
    result = asyncio.wrap_future(queued)
    try:
        await asyncio.wait({result}, timeout=timeout_seconds - waited_seconds)
        if not result.done() and queued.cancel():
            raise RequestTimedOut(timeout_seconds)
        return await result
    finally:
        result.cancel()


def _with_read_ahead(fn: Callable[[Tx], T], expected: ReadSet, tx: Tx) -> T:
    tx.read_ahead = ReadAhead(expected)
    return fn(tx)


def _validate_ahead(writes: Sequence[CustomWrite], readings: Readings) -> None:
    with sharing_readings(readings):
        unresolved = collect_unresolved(write.propose for write in writes)
    validate_together(unresolved)


def write_resolved(write: Callable[[Callable[[Tx], T]], T], fn: Callable[[Tx], T]) -> T:
    """Run a write, evaluating any custom kind definitions that it depends on.

    Only a custom kind's definition file can validate its spec. That happens in a subprocess and can take seconds, which
    is too long to hold a transaction open. Instead, `fn` raises Unresolved and the transaction rolls back. The
    exception's `resolve` callback then evaluates the file outside any transaction and caches the result for the next
    attempt.
    """
    for _ in range(MAX_ATTEMPTS):
        try:
            return write(partial(with_readings, fn, {}))
        except Unresolved as unresolved:
            last = unresolved
            unresolved.resolve()
    raise SourceChanged(last.ref)


class Hub:
    """Notifies open streams after each commit.

    Watches and log streams wait for the notification and then read the changes from the store, so a slow stream can
    miss a notification but never a change.
    """

    def __init__(self, store: Store) -> None:
        self._streams: dict[asyncio.Event, tuple[asyncio.AbstractEventLoop, str | None]] = {}
        self._all_woken_at_revision = 0
        self.closed = False
        self._store = store
        store.subscribe(self._on_commit)

    @property
    def is_out_of_date(self) -> bool:
        return self._store.outage is not None

    @contextmanager
    def stream(self, kind: str | None = None) -> Iterator[asyncio.Event]:
        """Yield an event that is set after each commit, or each that writes `kind`, and when the hub closes.

        A failed read ends the stream just as a server shutdown does, and the client reconnects.
        """
        changed = asyncio.Event()
        self._streams[changed] = asyncio.get_running_loop(), kind
        if self.closed:
            changed.set()
        try:
            with suppress(Failed):
                yield changed
        finally:
            self._streams.pop(changed, None)

    async def read(self, threads: Threads, fn: Callable[[Tx], T]) -> T:
        """Perform a read for an open stream, retrying while the database is unavailable."""
        while not self.closed:
            with suppress(Failed):
                return await threads.read(fn)
            await asyncio.sleep(RETRY_SECONDS)
        return await threads.read(fn)

    def close(self) -> None:
        """Close all streams. Each sends a final bookmark first. Safe to call from any thread."""
        self.closed = True
        self._on_commit(())

    @property
    def open_streams(self) -> int:
        return len(self._streams)

    def _on_commit(self, notifications: Sequence[object]) -> None:
        if not self._streams:
            return
        kinds = {each.resource.ref.kind for each in notifications if isinstance(each, RESOURCE_CHANGES)}
        wakes_all = self.closed or bool(self._store.server)  # a shared store does not announce what it has missed
        newest = max((added.revision for added in notifications_of(notifications, RevisionAdded)), default=0)
        if newest - self._all_woken_at_revision >= MAX_UNSEEN_REVISIONS:
            self._all_woken_at_revision = newest
            wakes_all = True
        for changed, (loop, kind) in list(self._streams.items()):
            if kind is not None and kind not in kinds and not wakes_all:
                continue
            with suppress(RuntimeError):  # the stream's event loop is already closed
                loop.call_soon_threadsafe(changed.set)


async def changed_within(changed: asyncio.Event, seconds: float) -> bool:
    """Wait for the next commit. Return False on timeout."""
    try:
        await asyncio.wait_for(changed.wait(), seconds)
    except TimeoutError:
        return False
    return True


async def await_write(store: Store, write: asyncio.Future[T]) -> T:
    """Await a write that is running in a thread. Raises OutcomeUnknown if the shared database stops responding.

    The thread keeps running until it learns whether the commit succeeded, so that in-memory state stays consistent.
    A write that has not started yet fails once writes are suspended, so wait one more interval for that error before
    reporting the outcome as unknown.
    """
    if not store.server:
        return await write
    try:
        while True:
            cause = store.write_problem if store.writes_suspended else ""
            await asyncio.wait({write}, timeout=WRITE_CHECK_SECONDS)
            if write.done():
                return write.result()
            if cause and store.writes_suspended:
                raise OutcomeUnknown(cause)
    finally:
        write.cancel()
