"""The server's copy of what a run has left on a cloud instance: its limits, and the index that describes it."""

from __future__ import annotations

import json
from typing import NamedTuple

from rmctl.resources.quantities import MIB, format_bytes
from rmctl.resources.quoting import printable

PROVIDER = "results"
COMPLETE, INCOMPLETE = "complete", "incomplete"
"""The references of an applied effect."""
MAX_FILE_BYTES = 64 * MIB
MAX_LOG_BYTES = 16 * MIB
"""Both apply per job and instance."""
JOB_TREE, TASK_TREE = "job", "tasks"
"""The archive's top-level directories. The second has a directory per task index."""
OMITTED_HEADER = "RMCTL.omitted"
"""The extended header of the archive's first entry, which holds `Omitted` as JSON."""
MAX_NAMED_FILES = 3


class Omitted(NamedTuple):
    """The files that a job wrote, but that are not in the archive."""

    files: int = 0
    bytes: int = 0
    largest: tuple[str, ...] = ()

    @classmethod
    def of(cls, fields: list[object]) -> Omitted:
        """Raises ValueError."""
        match fields:
            case [int(files), int(size), list(largest)]:
                return cls(files, size, tuple(printable(str(name)) for name in largest[:MAX_NAMED_FILES]))
        raise ValueError("invalid list of omitted files")


class SavedLog(NamedTuple):
    """The end of one instance's output, from the offset `first` to `end`. It is stored at `offset` in the copy."""

    instance: str
    attempt: int
    began: float
    changed: float
    first: int
    end: int
    offset: int


class SavedResults(NamedTuple):
    """The index of a copy, whose data is the logs followed by a tar archive. `problem` says why it has no archive."""

    node: str
    logs: tuple[SavedLog, ...] = ()
    omitted: Omitted = Omitted()
    problem: str = ""

    @property
    def archive_offset(self) -> int:
        return sum(log.end - log.first for log in self.logs)

    @property
    def left_behind(self) -> str:
        """Name what only the node has. Empty if the copy is complete."""
        parts = []
        if self.problem:
            parts.append(f"its files ({self.problem})")
        if self.omitted.files:
            others = self.omitted.files - len(self.omitted.largest)
            names = ", ".join(self.omitted.largest) + (f" and {others} more" if others else "")
            parts.append(f"{names} ({format_bytes(self.omitted.bytes)})")
        if cut := sum(log.first for log in self.logs):
            parts.append(f"the first {format_bytes(cut)} of output")
        return ", and ".join(parts)

    def encode(self) -> bytes:
        return json.dumps(self).encode()

    @classmethod
    def decode(cls, data: bytes) -> SavedResults:
        node, logs, omitted, problem = json.loads(data)
        return cls(node, tuple(SavedLog(*log) for log in logs), Omitted.of(omitted), problem)
