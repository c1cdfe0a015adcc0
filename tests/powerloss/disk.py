"""A disk with a write cache, and its possible states after a power loss."""

from __future__ import annotations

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
    """`type` is W (write), S (sync), T (truncate) or U (unlink). For a truncated file, `offset` is the new length."""

    type: str
    path: PurePath
    offset: int
    data: bytes


def events(trace: bytes) -> Iterator[Event]:
    at = 0
    while at < len(trace):
        type_, path_length, offset, length = HEADER.unpack_from(trace, at)
        at += HEADER.size
        path = PurePath(trace[at : at + path_length].decode())
        at += path_length
        data = trace[at : at + length] if type_ == b"W" else b""
        at += len(data)
        yield Event(type_.decode(), path, offset, data)


@dataclass
class File:
    """`durable` has reached the disk. `pending` holds the writes since the last sync."""

    durable: bytearray = field(default_factory=bytearray)
    pending: list[Event] = field(default_factory=list)
    named: bool = False
    """Whether the parent directory was synced after the file was created."""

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


class Disk:
    """The disk state during a trace. Creating or removing a file is durable once its directory is synced."""

    def __init__(self) -> None:
        self._files: dict[PurePath, File] = {}
        self._removed: dict[PurePath, File] = {}

    def apply(self, event: Event) -> None:
        path = event.path
        match event.type:
            case "W" | "T":
                self._files.setdefault(path, File()).pending.append(event)
            case "S" if path in self._files:
                self._files[path].sync()
            case "S":
                for name, file in self._files.items():
                    file.named = file.named or name.parent == path
                self._removed = {name: file for name, file in self._removed.items() if name.parent != path}
            case "U" if path in self._files:
                self._removed[path] = self._files.pop(path)
            case _:
                pass

    def lose(self, fate: Fate, random: Random, into: Path) -> None:
        """Writes the files that survive a power loss to a directory."""
        surviving = {
            **self._surviving_files(self._removed, fate, random, undone=True),
            **self._surviving_files(self._files, fate, random),
        }
        for path, file in surviving.items():
            if not path.name.endswith("-shm"):
                (into / path.name).write_bytes(file.after_loss(fate, random))

    @staticmethod
    def _surviving_files(
        files: dict[PurePath, File], fate: Fate, random: Random, *, undone: bool = False
    ) -> dict[PurePath, File]:
        """Returns the files whose names survive. Unless the directory was synced, that depends on `fate`."""
        surviving = {}
        for path, file in files.items():
            happens = fate == "all" or (fate == "some" and random.random() < 0.5)
            if (file.named and not undone) or (undone and file.named and not happens) or (not undone and happens):
                surviving[path] = file
        return surviving


def _write(content: bytearray, event: Event) -> None:
    if event.type == "T":
        del content[event.offset :]
        content.extend(bytes(event.offset - len(content)))
    else:
        content.extend(bytes(max(event.offset - len(content), 0)))
        content[event.offset : event.offset + len(event.data)] = event.data
