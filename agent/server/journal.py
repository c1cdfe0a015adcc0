"""The agent's write-ahead journal of commands, their results, and unacknowledged reports.

Each line is a record in the form `crc32 json`, and is synced to disk before the agent acts on it. Records that arrive
during a sync share the next one. An incomplete last line is discarded; any other corrupt line is skipped and saved to a
separate file. Use the journal only from the event loop. It writes in a worker thread, so lookups never block.
"""

from __future__ import annotations

import errno
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from itertools import takewhile
from json import loads
from pathlib import Path

import anyio
import structlog
from anyio import to_thread

from rmctl.agent.shim.files import PRIVATE_FILE, encode_json
from rmctl.agent.shim.files import replace as replace_file
from rmctl.agent.start_request import FinalOutcome, outcome_from_document, to_document
from rmctl.resources.canonical_json import Document

RETAINED_COMMANDS = 4096
"""Compaction retains this many completed commands, and the same number of incomplete ones."""
COMPACT_BYTES = 1024 * 1024

log = structlog.get_logger()


@dataclass(frozen=True)
class JournalEntry:
    """A journaled command, its target instance, and its result once it has completed."""

    kind: str
    fingerprint: str
    instance: str
    result: FinalOutcome | None = None


@dataclass
class SyncBatch:
    """The records that share one sync, and the error if it failed."""

    records: list[Document] = field(default_factory=list)
    error: OSError | None = None


class Journal:
    """The journal file and its in-memory state.

    `last_report` is the sequence number of the latest report. Reports are numbered from 1.
    """

    def __init__(
        self, path: Path, *, max_commands: int = RETAINED_COMMANDS, compact_bytes: int = COMPACT_BYTES
    ) -> None:
        self.path = path
        self._max_commands = max_commands
        self._compact_bytes = self._compact_at = compact_bytes
        self._next_batch = SyncBatch()
        self._write_lock = anyio.Lock()
        self._thread = anyio.CapacityLimiter(1)
        """Keeps writes from waiting behind job starts in the shared thread pool."""
        self._commands: dict[str, JournalEntry] = {}
        self._effects: dict[tuple[str, str], str] = {}
        """The latest effect for each command kind and instance."""
        self._reports: dict[int, Document] = {}
        self.last_report = 0
        self.corrupt_lines: list[bytes] = []
        self._load()
        self._last_numbered = self.last_report
        """Like `last_report`, but includes the reports that are waiting for a sync."""
        self._file = JournalFile(path)
        self._rewrite(self._snapshot())

    def find(self, effect: str) -> JournalEntry | None:
        return self._commands.get(effect)

    def was_stopped(self, instance: str) -> bool:
        """Return True if a stop was recorded for this instance, in which case a later start must be rejected."""
        return ("stop", instance) in self._effects

    def start_of(self, instance: str) -> str:
        """Return the ID of the effect that started this instance, or an empty string."""
        return self._effects.get(("start", instance), "")

    def reports_after(self, seq: int) -> list[tuple[int, Document]]:
        """Return the reports with sequence numbers greater than `seq`, in order."""
        return list(takewhile(lambda report: report[0] > seq, reversed(self._reports.items())))[::-1]

    async def record_command(self, effect: str, kind: str, fingerprint: str, instance: str) -> None:
        """Record a command before it is executed. Raises OSError if it may not be on disk."""
        await self._commit(
            {"t": "command", "effect": effect, "kind": kind, "fingerprint": fingerprint, "instance": instance}
        )

    async def record_result(self, effect: str, result: FinalOutcome) -> None:
        await self._commit({"t": "result", "effect": effect, "result": to_document(result)})

    async def add_report(self, body: Document) -> int:
        """Store a report and return its sequence number. If that fails, keep it in memory and raise OSError."""
        seq = self._last_numbered = self._last_numbered + 1
        await self._commit({"t": "report", "seq": seq, "body": body})
        return seq

    def acknowledge(self, seq: int) -> list[Document]:
        """Drop the reports up to `seq`, which the server has stored, and return them.

        This reaches the disk with the next sync. If it is lost, the next Welcome acknowledges the reports again.
        """
        done = dict(takewhile(lambda report: report[0] <= seq, self._reports.items()))
        if done:
            record = {"t": "acknowledged", "seq": max(done)}
            self._apply(record)
            self._next_batch.records.append(record)
        return list(done.values())

    def close(self) -> None:
        self._file.close()

    async def _commit(self, record: Document) -> None:
        """Add a record to the next batch, and wait for its sync. The first caller to get the lock writes the batch."""
        batch = self._next_batch
        batch.records.append(record)
        with anyio.CancelScope(shield=True):  # the batch has other callers' records
            async with self._write_lock:
                if batch is self._next_batch:
                    self._next_batch = SyncBatch()
                    await self._write(batch)
        if batch.error is not None:
            raise batch.error

    async def _write(self, batch: SyncBatch) -> None:
        """Sync a batch to disk, then apply it. Compaction runs last, because it snapshots the in-memory state."""
        batch.error = OSError(errno.EIO, "the journal write was interrupted")  # in case of any other exception
        try:
            if self._file.needs_rewrite:
                await self._compact()
            await to_thread.run_sync(self._file.append, _encode_records(batch.records), limiter=self._thread)
            batch.error = None
        except OSError as error:
            batch.error = error
        for record in batch.records:
            if batch.error is None or record["t"] == "report":
                self._apply(record)
        if batch.error is None and self._file.size > self._compact_at:
            try:
                await self._compact()
            except OSError as error:
                log.warning("cannot compact the journal; retrying later", error=str(error))
                self._compact_at = self._file.size + self._compact_bytes

    def _load(self) -> None:
        if self.path.exists():
            data = self.path.read_bytes()
            for line in data.split(b"\n"):
                record = _decode_record(line)
                if record is not None:
                    self._apply(record)
                elif line:
                    self.corrupt_lines.append(line)
            if self.corrupt_lines and data.endswith(self.corrupt_lines[-1]):
                self.corrupt_lines.pop()  # a torn write from a crash, which the agent never acted on
        if self.corrupt_lines:
            replace_file(self.path.with_name("journal.damaged"), b"\n".join(self.corrupt_lines) + b"\n")

    def _apply(self, record: Document) -> None:
        """Apply a new or replayed record to the in-memory state."""
        match record:
            case {"t": "journal", "last": int(last)}:
                self.last_report = max(last, self.last_report)
            case {"t": "command", "effect": effect, "kind": kind, "fingerprint": fingerprint, "instance": instance}:
                self._commands[effect] = JournalEntry(kind, fingerprint, instance)
                self._effects[kind, instance] = effect
            case {"t": "result", "effect": effect, "result": result} if effect in self._commands:
                self._commands[effect] = replace(self._commands[effect], result=outcome_from_document(result))
            case {"t": "report", "seq": int(seq), "body": body}:
                self._reports[seq] = body
                self.last_report = max(self.last_report, seq)
            case {"t": "acknowledged", "seq": int(seq)}:
                for number in list(takewhile(lambda number: number <= seq, self._reports)):
                    del self._reports[number]

    async def _compact(self) -> None:
        await to_thread.run_sync(self._rewrite, self._snapshot(), limiter=self._thread)

    def _snapshot(self) -> Iterator[Document]:
        """Drop all but the most recent commands, and return records that any thread can read."""
        completed = [effect for effect, entry in self._commands.items() if entry.result is not None]
        incomplete = [effect for effect, entry in self._commands.items() if entry.result is None]
        expired = {*completed[: -self._max_commands], *incomplete[: -self._max_commands]}
        self._commands = {effect: entry for effect, entry in self._commands.items() if effect not in expired}
        self._effects = {(entry.kind, entry.instance): effect for effect, entry in self._commands.items()}
        return _records(self.last_report, dict(self._commands), dict(self._reports))

    def _rewrite(self, records: Iterable[Document]) -> None:
        self._file.replace(_encode_records(records))
        self._compact_at = max(self._compact_bytes, 2 * self._file.size)


class JournalFile:
    """The open file. Its methods block, and raise OSError.

    After a failed sync, the kernel may have discarded the data and still report success for the next sync. The file
    is then not appended to until it has been replaced, which `needs_rewrite` indicates.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._handle = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, PRIVATE_FILE)
        self.size = os.fstat(self._handle).st_size
        self.needs_rewrite = False

    def append(self, data: bytes) -> None:
        """Append and sync. A full disk needs no rewrite, for which there would be no space."""
        self.needs_rewrite = True
        try:
            _write(self._handle, data)
        except OSError:
            os.ftruncate(self._handle, self.size)
            self.needs_rewrite = False
            raise
        os.fdatasync(self._handle)
        self.size += len(data)
        self.needs_rewrite = False

    def replace(self, data: bytes) -> None:
        try:
            replace_file(self._path, data)
        except OSError:
            self.needs_rewrite |= os.fstat(self._handle).st_nlink == 0  # it failed after the rename
            raise
        self.needs_rewrite = True
        replaced, self._handle = self._handle, os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        os.close(replaced)
        self.size, self.needs_rewrite = len(data), False

    def close(self) -> None:
        os.close(self._handle)


def _records(
    last_report: int, commands: Mapping[str, JournalEntry], reports: Mapping[int, Document]
) -> Iterator[Document]:
    yield {"t": "journal", "last": last_report}
    for effect, entry in commands.items():
        fields = {"kind": entry.kind, "fingerprint": entry.fingerprint, "instance": entry.instance}
        yield {"t": "command", "effect": effect} | fields
        if entry.result is not None:
            yield {"t": "result", "effect": effect, "result": to_document(entry.result)}
    for seq, body in reports.items():
        yield {"t": "report", "seq": seq, "body": body}


def _write(handle: int, data: bytes) -> None:
    if os.write(handle, data) != len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _encode_records(records: Iterable[Document]) -> bytes:
    return b"".join(b"%08x %s\n" % (zlib.crc32(text), text) for text in map(encode_json, records))


def _decode_record(line: bytes) -> Document | None:
    """Parse a line, or return None if it is corrupt."""
    checksum, _, text = line.partition(b" ")
    try:
        if int(checksum, 16) != zlib.crc32(text):
            return None
        record = loads(text)
    except ValueError:
        return None
    return record if isinstance(record, dict) else None
