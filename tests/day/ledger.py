"""The ledger: one file to which the jobs and the operator append a JSON line for everything that they do.

All of them run on one kernel, so the order of the lines is the order of the events.
"""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import NamedTuple


class Entry(NamedTuple):
    """An entry with an `instance` is a job's own record.

    | event | written by | meaning |
    |---|---|---|
    | start, ready, alive, exit | a job | its progress; `alive` is repeated every second |
    | term | a job | it has received SIGTERM |
    | found, wrote | a job | its volume has the records from 1 to `value`, at its start or after an fsync |
    | calm, storm, heal | the operator | a round begins, or its actions are over |
    | protect | the operator | `subject`, a bundle or a job, is protected until the round is healed |
    | fault, repair | the operator | an outage of `subject` begins or ends |
    | end | the operator | the bundle `subject` now ends at `value` |
    | snapshot | the operator | a backup of the job `subject`, begun at `at`, has the records from 1 to `value` |
    """

    at: float
    event: str
    subject: str = ""
    """For a job's own record, its name: BUNDLE/ROLE/JOB."""
    instance: str = ""
    node: str = ""
    task: str = ""
    value: float = 0

    @property
    def bundle(self) -> str:
        return self.subject.partition("/")[0]

    def __str__(self) -> str:
        clock = time.strftime("%T", time.gmtime(self.at))
        return f"{clock} {self.event} of {self.subject} (instance {self.instance} on {self.node})"


class Ledger:
    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    def record(self, event: str, subject: str = "", value: float = 0, at: float | None = None) -> None:
        with self.path.open("a") as file:
            file.write(json.dumps({"at": at or time.time(), "event": event, "subject": subject, "value": value}) + "\n")

    def read(self) -> list[Entry]:
        *lines, _unfinished = self.path.read_text().split("\n")
        return [Entry(**json.loads(line)) for line in lines]
