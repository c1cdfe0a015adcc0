"""What the scripted agents of an `ElasticFleet` return when the server copies a job's results."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from rmctl.agent import trees
from rmctl.agent.streams.results import pack
from rmctl.controllers.providers.agent_commands import ReadOutput
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job


@dataclass
class NodeResults:
    """Every job has written `files`, given by size, and no output. `error` is raised instead, if it is set."""

    files: dict[str, int] = field(default_factory=dict)
    error: Exception | None = None

    def read_output(self, node: str, command: ReadOutput) -> Document:
        if self.error is not None:
            raise self.error
        return {"instances": []}

    def read_files(self, node: str, job: Job, max_bytes: int) -> bytes:
        with tempfile.TemporaryDirectory() as directory:
            for name, size in self.files.items():
                with Path(directory, name).open("wb") as file:
                    file.truncate(size)
            return b"".join(trees.encode(pack(Path(directory), None, {}, max_bytes), "."))
