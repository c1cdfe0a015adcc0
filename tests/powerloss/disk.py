"""A disk with a write cache, and its possible states after a power loss."""

from __future__ import annotations

import shutil
import struct
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from random import Random
from typing import Literal

SECTOR = 512
HEADER = struct.Struct("<cIqq")
Fate = Literal["none", "all", "some"]


@dataclass(frozen=True)
class Event:
    """`type` is W (write), S (sync), T (truncate), R (rename) or U (unlink).

    For a truncated file, `offset` is the new length. For a renamed file, `data` is the new name in the same directory.
    """

    type: str
    path: PurePath
    offset: int
    data: bytes


def events(trace: bytes, root: PurePath) -> Iterator[Event]:
    """Parses a trace, making its paths relative to `root`."""
    at = 0
    while at < len(trace):
        type_, path_length, offset, length = HEADER.unpack_from(trace, at)
        at += HEADER.size
        path = PurePath(trace[at : at + path_length].decode()).relative_to(root)
        at += path_length
        data = trace[at : at + length] if type_ in b"WR" else b""
        at += len(data)
        yield Event(type_.decode(), path, offset, data.rpartition(b"/")[2] if type_ == b"R" else data)


@dataclass
class File:
    """`durable` has reached the disk. `pending` holds the writes since the last sync."""

    durable: bytearray = field(default_factory=bytearray)
    pending: list[Event] = field(default_factory=list)

    def sync(self) -> None:
        for event in self.pending:
            _write(self.durable, event)
        self.pending = []

    def after_loss(self, fate: Fate, random: Random) -> bytes:
        """Returns the content after a power loss. Each pending sector is either written or lost, in write order."""
        content = bytearray(self.durable)
        for event in self.pending:
            if fate == "all" or (fate == "some" and event.type == "T" and random.random() < 0.5):
                _write(content, event)
            elif fate == "some" and event.type == "W":
                for start in range(0, len(event.data), SECTOR):
                    if random.random() < 0.5:
                        part = event.data[start : start + SECTOR]
                        _write(content, Event("W", event.path, event.offset + start, part))
        return bytes(content)


NameChange = dict[PurePath, File | None]
"""An atomic change to the names in one directory. None removes a name."""


class Disk:
    """The disk state during a trace.

    Creating, renaming or removing a file is durable once its directory is synced. Until then, each such change may be
    lost independently of the others. Directories are never lost, and empty files always are.
    """

    def __init__(self) -> None:
        self._files: dict[PurePath, File | None] = {}
        self._durable: dict[PurePath, File | None] = {}
        self._pending: list[NameChange] = []

    def apply(self, event: Event) -> None:
        path, file = event.path, self._files.get(event.path)
        match event.type:
            case "W" | "T" if file is None:
                self._change({path: File(pending=[event])})
            case "W" | "T":
                file.pending.append(event)
            case "S" if file is not None:
                file.sync()
            case "S":
                self._durable |= {name: file for name, file in self._files.items() if name.parent == path}
                self._pending = [change for change in self._pending if next(iter(change)).parent != path]
            case "R":
                self._change({path: None, path.with_name(event.data.decode()): file})
            case "U":
                self._change({path: None})

    def _change(self, change: NameChange) -> None:
        self._files |= change
        self._pending.append(change)

    def lose(self, fate: Fate, random: Random, into: Path) -> None:
        """Replaces a directory's contents with the files that survive a power loss."""
        shutil.rmtree(into, ignore_errors=True)
        into.mkdir()
        surviving = dict(self._durable)
        for change in self._pending:
            if fate == "all" or (fate == "some" and random.random() < 0.5):
                surviving |= change
        for path, file in surviving.items():
            if file is not None and not path.name.endswith("-shm"):
                copy = into / path
                copy.parent.mkdir(parents=True, exist_ok=True)
                copy.write_bytes(file.after_loss(fate, random))


def _write(content: bytearray, event: Event) -> None:
    if event.type == "T":
        del content[event.offset :]
        content.extend(bytes(event.offset - len(content)))
    else:
        content.extend(bytes(max(event.offset - len(content), 0)))
        content[event.offset : event.offset + len(event.data)] = event.data
