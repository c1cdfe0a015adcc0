"""The agent's write-ahead journal of commands, their results, and unacknowledged reports.

Each line is a record in the form `crc32 json`, and is synced to disk before the agent acts on it. An incomplete last
line is discarded; any other corrupt line is skipped and saved to a separate file. Writes block, so call them from a
worker thread. Lookups are thread-safe and never wait for the disk.
"""

from __future__ import annotations

import errno
import os
import threading
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import takewhile
from json import dumps, loads
from pathlib import Path

import structlog

from rmctl.agent.shim.files import PRIVATE_FILE
from rmctl.agent.shim.files import replace as replace_file
from rmctl.agent.start_request import FinalOutcome, outcome_from_document, to_document
from rmctl.resources.canonical_json import Document

RETAINED_COMMANDS = 4096
"""Compaction retains this many completed commands, and the same number of incomplete ones."""
COMPACT_BYTES = 1024 * 1024

log = structlog.get_logger()


@dataclass(frozen=True)
class Entry:
    """A journaled command, its target instance, and its result once it has completed."""

    kind: str
    fingerprint: str
    instance: str
    result: FinalOutcome | None = None


class Journal:
    """The journal file and its in-memory state.

    `last_report` is the sequence number of the latest report. Reports are numbered from 1.
    """

    def __init__(
        self, path: Path, *, max_commands: int = RETAINED_COMMANDS, compact_bytes: int = COMPACT_BYTES
    ) -> None:
        self._path = path
        self._max_commands = max_commands
        self._compact_bytes = self._compact_at = compact_bytes
        self._write_lock = threading.Lock()
        """Serializes writers, and is held during disk I/O."""
        self._state_lock = threading.Lock()
        """Held during lookups, and by the writer while it updates the fields below."""
        self._commands: dict[str, Entry] = {}
        self._effects: dict[tuple[str, str], str] = {}
        """The latest effect for each command kind and instance."""
        self._reports: dict[int, Document] = {}
        self.last_report = 0
        self.corrupt_lines: list[bytes] = []
        self._load()
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, PRIVATE_FILE)
        self._compact()

    def find(self, effect: str) -> Entry | None:
        with self._state_lock:
            return self._commands.get(effect)

    def was_stopped(self, instance: str) -> bool:
        """Return True if a stop was recorded for this instance, in which case a later start must be rejected."""
        with self._state_lock:
            return ("stop", instance) in self._effects

    def start_of(self, instance: str) -> str:
        """Return the ID of the effect that started this instance, or an empty string."""
        with self._state_lock:
            return self._effects.get(("start", instance), "")

    def reports_after(self, seq: int) -> list[tuple[int, Document]]:
        """Return the reports with sequence numbers greater than `seq`, in order."""
        with self._state_lock:
            return list(takewhile(lambda report: report[0] > seq, reversed(self._reports.items())))[::-1]

    def record_command(self, effect: str, kind: str, fingerprint: str, instance: str) -> None:
        """Record a command before it is executed. Raises OSError if the disk is full."""
        record = {"t": "command", "effect": effect, "kind": kind, "fingerprint": fingerprint, "instance": instance}
        with self._write_lock:
            self._commit(record)

    def record_result(self, effect: str, result: FinalOutcome) -> None:
        with self._write_lock:
            self._commit({"t": "result", "effect": effect, "result": to_document(result)})

    def add_report(self, body: Document) -> int:
        """Store a report and return its sequence number. On a full disk, keep it in memory and raise OSError."""
        with self._write_lock:
            record = {"t": "report", "seq": self.last_report + 1, "body": body}
            try:
                self._commit(record)
            except OSError:
                self._apply(record)
                raise
            return self.last_report

    def acknowledge(self, seq: int) -> list[Document]:
        """Drop the reports up to `seq`, which the server has stored, and return them."""
        with self._write_lock:
            done = dict(takewhile(lambda report: report[0] <= seq, self._reports.items()))
            if done:
                self._commit({"t": "acknowledged", "seq": max(done)})
            return list(done.values())

    def close(self) -> None:
        os.close(self._file)

    def _commit(self, record: Document) -> None:
        """Sync a record to disk, then apply it. Compaction runs last, because it snapshots the in-memory state."""
        line = _encode_record(record)
        size = os.fstat(self._file).st_size
        try:
            _write(self._file, line)
            os.fdatasync(self._file)
        except OSError:
            os.ftruncate(self._file, size)
            raise
        self._apply(record)
        if size + len(line) > self._compact_at:
            try:
                self._compact()
            except OSError as error:
                log.warning("cannot compact the journal; retrying later", error=str(error))
                self._compact_at = size + self._compact_bytes

    def _load(self) -> None:
        if self._path.exists():
            data = self._path.read_bytes()
            for line in data.split(b"\n"):
                record = _decode_record(line)
                if record is not None:
                    self._apply(record)
                elif line:
                    self.corrupt_lines.append(line)
            if self.corrupt_lines and data.endswith(self.corrupt_lines[-1]):
                self.corrupt_lines.pop()  # a torn write from a crash, which the agent never acted on
        if self.corrupt_lines:
            replace_file(self._path.with_name("journal.damaged"), b"\n".join(self.corrupt_lines) + b"\n")

    def _apply(self, record: Document) -> None:
        """Apply a new or replayed record to the in-memory state."""
        with self._state_lock:
            match record:
                case {"t": "journal", "last": int(last)}:
                    self.last_report = max(last, self.last_report)
                case {"t": "command", "effect": effect, "kind": kind, "fingerprint": fingerprint, "instance": instance}:
                    self._commands[effect] = Entry(kind, fingerprint, instance)
                    self._effects[kind, instance] = effect
                case {"t": "result", "effect": effect, "result": result} if effect in self._commands:
                    self._commands[effect] = replace(self._commands[effect], result=outcome_from_document(result))
                case {"t": "report", "seq": int(seq), "body": body}:
                    self._reports[seq] = body
                    self.last_report = max(self.last_report, seq)
                case {"t": "acknowledged", "seq": int(seq)}:
                    for number in list(takewhile(lambda number: number <= seq, self._reports)):
                        del self._reports[number]

    def _compact(self) -> None:
        """Rewrite the file with only the most recent commands and the unacknowledged reports."""
        completed = [effect for effect, entry in self._commands.items() if entry.result is not None]
        incomplete = [effect for effect, entry in self._commands.items() if entry.result is None]
        expired = {*completed[: -self._max_commands], *incomplete[: -self._max_commands]}
        commands = {effect: entry for effect, entry in self._commands.items() if effect not in expired}
        effects = {(entry.kind, entry.instance): effect for effect, entry in commands.items()}
        with self._state_lock:
            self._commands, self._effects = commands, effects
        data = b"".join(_encode_record(record) for record in self._records())
        try:
            replace_file(self._path, data)
        finally:  # a failure may come after the rename
            replaced, self._file = self._file, os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
            os.close(replaced)
        self._compact_at = max(self._compact_bytes, 2 * len(data))

    def _records(self) -> Iterator[Document]:
        yield {"t": "journal", "last": self.last_report}
        for effect, entry in self._commands.items():
            fields = {"kind": entry.kind, "fingerprint": entry.fingerprint, "instance": entry.instance}
            yield {"t": "command", "effect": effect} | fields
            if entry.result is not None:
                yield {"t": "result", "effect": effect, "result": to_document(entry.result)}
        for seq, body in self._reports.items():
            yield {"t": "report", "seq": seq, "body": body}


def _write(handle: int, data: bytes) -> None:
    if os.write(handle, data) != len(data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def _encode_record(record: Document) -> bytes:
    text = dumps(record, separators=(",", ":")).encode()
    return b"%08x %s\n" % (zlib.crc32(text), text)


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
