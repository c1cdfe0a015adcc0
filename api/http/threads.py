"""The bridge from the event loop to the store, and from commits back to open streams."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import TypeVar

from rmctl.api.http.pending_writes import await_write
from rmctl.resources.kind import SourceChanged, Unresolved
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import Failed, ReadOnly
from rmctl.store.store import Store

T = TypeVar("T")
READERS = 4
MAX_ATTEMPTS = 5
"""After so many attempts of one write, its definition file is considered to change all the time."""
RETRY_SECONDS = 1.0
WRITERS = 32
"""Writer threads only wait for the group commit; many of them share one transaction."""


class _RolledBack(Exception):
    """Carries the result of a dry run out of its transaction, which is rolled back."""

    def __init__(self, result: object) -> None:
        super().__init__("dry run")
        self.result = result


class Threads:
    """Runs reads and writes of the store in worker threads, so that the event loop never blocks.

    Every route uses it. A read sees one snapshot. A write is durable when it returns. It may run more than once, so the
    function that is passed in must change nothing but the store.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._readers = ThreadPoolExecutor(READERS, "http-read")
        self._writers = ThreadPoolExecutor(WRITERS, "http-write")

    async def read(self, fn: Callable[[Tx], T]) -> T:
        def snapshot() -> T:
            with self._store.read() as tx:
                return fn(tx)

        return await asyncio.get_running_loop().run_in_executor(self._readers, snapshot)

    async def write(self, fn: Callable[[Tx], T], *, dry_run: bool = False, try_first: bool = False) -> T:
        """Run `fn` in a transaction of the writer; a dry run is rolled back.

        With `try_first`, `fn` runs in a read-only snapshot before, up to its first write. A request that is refused
        there never takes the write lock.
        """
        if try_first:
            with suppress(ReadOnly, Unresolved):
                await self.read(fn)
        write = self._dry_run if dry_run else self._store.write
        return await self.run_writing(lambda: _write_resolved(write, fn))

    async def run_writing(self, call: Callable[[], T]) -> T:
        """Run a call that writes to the store. Raises OutcomeUnknown if the database stops responding meanwhile."""
        return await await_write(self._store, asyncio.get_running_loop().run_in_executor(self._writers, call))

    def close(self) -> None:
        self._readers.shutdown(wait=False, cancel_futures=True)
        self._writers.shutdown(wait=False, cancel_futures=True)

    def _dry_run(self, fn: Callable[[Tx], T]) -> T:
        def run(tx: Tx) -> None:
            raise _RolledBack(fn(tx))

        try:
            self._store.write(run)
        except _RolledBack as rolled_back:
            result: T = rolled_back.result  # type: ignore[assignment]
            return result
        raise AssertionError("a dry run always rolls back")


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
