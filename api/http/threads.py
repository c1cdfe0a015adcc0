"""The bridge from the event loop to the store, and from commits back to open streams."""

from __future__ import annotations

import asyncio
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from typing import TypeVar

from rmctl.api.http.problems import Problem, TimedOut
from rmctl.controllers.runtime.outcomes import Stopped
from rmctl.resources.kind import SourceChanged, Unresolved
from rmctl.store.db.read_ahead import ReadAhead, ReadSet
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import Draft
from rmctl.store.errors import Failed, OutcomeUnknown, RehearsalOutdated
from rmctl.store.store import Store

T = TypeVar("T")
READERS = 4
MAX_ATTEMPTS = 5
"""After so many attempts of one write, its definition file is considered to change all the time."""
RETRY_SECONDS = 1.0
WRITERS = 32
"""Writer threads only wait for the group commit; many of them share one transaction."""
DRAFT_THREADS = 2
MAX_DRY_RUNS = 64
DRAFT_SECONDS = 50.0
"""The limit on a draft's wait for a thread, and on its CPU time. A busy machine does not make a running draft fail."""
SLICE_SECONDS = 0.05
"""The CPU time that a draft gets between two waits for the writer."""
YIELD_SECONDS = 0.25
WRITE_CHECK_SECONDS = 0.5


class _Pacer:
    """The checkpoint of a draft: it gives way to the writer, and enforces the deadline of the request."""

    def __init__(self, store: Store, is_closed: Callable[[], bool]) -> None:
        self._store = store
        self._is_closed = is_closed
        self._queued_at = time.monotonic()
        self._cpu_deadline = 0.0
        self._slice_ends = 0.0
        """In CPU time: beside a busy writer, a slice of elapsed time is spent waiting for the GIL."""
        self._check_at = 0.0
        """The earliest end of the slice, by the monotonic clock, which is much cheaper to read."""

    def start(self) -> None:
        """Call it in the thread of the draft."""
        if time.monotonic() - self._queued_at > DRAFT_SECONDS:
            raise TimedOut(DRAFT_SECONDS)
        self._cpu_deadline = time.thread_time() + DRAFT_SECONDS
        self._slice_ends = time.thread_time() + SLICE_SECONDS

    def __call__(self) -> None:
        if time.monotonic() < self._check_at:
            return
        if self._is_closed():
            raise Stopped
        used = time.thread_time()
        if used > self._cpu_deadline:
            raise TimedOut(DRAFT_SECONDS)
        if used >= self._slice_ends:
            # Each statement of the writer releases the GIL, and would have to win it back from this CPU-bound thread.
            if self._store.publishing.acquire(timeout=YIELD_SECONDS):
                self._store.publishing.release()
            self._slice_ends = used + SLICE_SECONDS
        self._check_at = time.monotonic() + self._slice_ends - used


class _DraftPool:
    """Runs drafts on a few threads. `pending` counts those that are running or waiting."""

    def __init__(self, store: Store, name: str) -> None:
        self._store = store
        self._threads = ThreadPoolExecutor(DRAFT_THREADS, name)
        self.pending = 0
        self._closed = False

    async def run(self, fn: Callable[[Tx], T], reads: ReadSet | None = None) -> T:
        pacer = _Pacer(self._store, lambda: self._closed)
        self.pending += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, self._run, pacer, fn, reads)
        finally:
            self.pending -= 1

    def _run(self, pacer: _Pacer, fn: Callable[[Tx], T], reads: ReadSet | None) -> T:
        pacer.start()

        def on_draft(attempt: Callable[[Tx], T]) -> T:
            with self._store.read() as snapshot:
                return attempt(Draft(snapshot, lambda: str(uuid.uuid4()), pacer, reads))

        return _write_resolved(on_draft, fn)

    def close(self) -> None:
        self._closed = True
        self._threads.shutdown(wait=False, cancel_futures=True)


class Threads:
    """Runs reads and writes of the store in worker threads, so that the event loop never blocks.

    Every route uses it. A read sees one snapshot. A write is durable when it returns. It may run more than once, so the
    function that is passed in must change nothing but the store.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._readers = ThreadPoolExecutor(READERS, "http-read")
        self._writers = ThreadPoolExecutor(WRITERS, "http-write")
        self._dry_runs = _DraftPool(store, "http-plan")
        self._rehearsals = _DraftPool(store, "http-rehearse")
        """Separate from the dry runs, so that viewers cannot delay real writes."""

    async def read(self, fn: Callable[[Tx], T]) -> T:
        def snapshot() -> T:
            with self._store.read() as tx:
                return fn(tx)

        return await asyncio.get_running_loop().run_in_executor(self._readers, snapshot)

    async def write(self, fn: Callable[[Tx], T], *, dry_run: bool = False, rehearse: bool = False) -> T:
        """Run `fn` in a transaction of the writer. A dry run uses a `Draft` instead, and never involves the writer.

        With `rehearse`, `fn` runs on a draft first. A request that is refused there never takes the write lock, and one
        that passes has its merges and validation cached (see `memo.py`), and its lookups batched (see `read_ahead.py`).
        `fn` may raise RehearsalOutdated, a limited number of times, to be rehearsed again.
        """
        if dry_run:
            if self._dry_runs.pending >= MAX_DRY_RUNS:  # each holds its documents in memory
                message = f"{MAX_DRY_RUNS} plans and dry runs are already in progress"
                raise Problem(429, "TooManyRequests", message, hint="retry in a few seconds", retry_after=5)
            return await self._dry_runs.run(fn)
        reads = ReadSet()
        rehearsed = partial(_with_read_ahead, fn, reads)
        while rehearse:
            await self._rehearsals.run(fn, reads)
            with suppress(RehearsalOutdated):
                return await self.run_writing(partial(_write_resolved, self._store.write, rehearsed))
        return await self.run_writing(lambda: _write_resolved(self._store.write, fn))

    async def run_writing(self, call: Callable[[], T]) -> T:
        """Run a call that writes to the store. Raises OutcomeUnknown if the database stops responding meanwhile."""
        return await await_write(self._store, asyncio.get_running_loop().run_in_executor(self._writers, call))

    def close(self) -> None:
        self._readers.shutdown(wait=False, cancel_futures=True)
        self._writers.shutdown(wait=False, cancel_futures=True)
        self._dry_runs.close()
        self._rehearsals.close()


def _with_read_ahead(fn: Callable[[Tx], T], expected: ReadSet, tx: Tx) -> T:
    tx.read_ahead = ReadAhead(expected)
    return fn(tx)


def _write_resolved(write: Callable[[Callable[[Tx], T]], T], fn: Callable[[Tx], T]) -> T:
    """Run a write, and ask the definition files of custom kinds that it needs.

    Only the file that defines a custom kind can validate a spec, in a process that may take seconds, and a transaction
    must not wait for that. So `fn` raises Unresolved, an exception that carries a callback, and the transaction rolls
    back. The callback `resolve` then asks the file, outside of any transaction, and remembers its answer. The next
    attempt finds the answer and does not raise.
    """
    for _ in range(MAX_ATTEMPTS):
        try:
            return write(fn)
        except Unresolved as unresolved:
            last = unresolved
            unresolved.resolve()
    raise SourceChanged(last.ref)


class Hub:
    """Wakes the open streams after each commit.

    Watches and followed logs wait on it, and then read the changes from the store: a slow stream may miss a signal, but
    never a change.
    """

    def __init__(self, store: Store) -> None:
        self._streams: dict[asyncio.Event, asyncio.AbstractEventLoop] = {}
        self.closed = False
        store.subscribe(self._committed)

    @contextmanager
    def stream(self) -> Iterator[asyncio.Event]:
        """An event that is set after each commit, and stays set once the hub is closed.

        A read that fails ends the stream as a stopping server does, and its client connects again.
        """
        changed = asyncio.Event()
        self._streams[changed] = asyncio.get_running_loop()
        if self.closed:
            changed.set()
        try:
            with suppress(Failed):
                yield changed
        finally:
            self._streams.pop(changed, None)

    async def read(self, threads: Threads, fn: Callable[[Tx], T]) -> T:
        """Read for an open stream, which waits while the database is away."""
        while not self.closed:
            with suppress(Failed):
                return await threads.read(fn)
            await asyncio.sleep(RETRY_SECONDS)
        return await threads.read(fn)

    def close(self) -> None:
        """Close every stream; each sends its last bookmark first. Any thread may call it."""
        self.closed = True
        self._committed(())

    @property
    def open_streams(self) -> int:
        return len(self._streams)

    def _committed(self, _notes: Sequence[object]) -> None:
        for changed, loop in list(self._streams.items()):
            with suppress(RuntimeError):  # the loop is closed, and the stream with it
                loop.call_soon_threadsafe(changed.set)


async def changed_within(changed: asyncio.Event, seconds: float) -> bool:
    """Wait for the next commit; False after a timeout."""
    try:
        await asyncio.wait_for(changed.wait(), seconds)
    except TimeoutError:
        return False
    return True


async def await_write(store: Store, write: asyncio.Future[T]) -> T:
    """The result of a write that runs in a thread. Raises OutcomeUnknown if the shared database stops responding.

    The thread goes on until the database tells it whether the commit was stored, so the server's memory stays right.
    A write that was not attempted fails by itself when writes are suspended; it gets one more interval to do so.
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
