"""The request and the result of `ctx.job`, a workflow step that runs on the fleet."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from rmctl.controllers.definitions.sdk.effects import require_strings
from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.names import ONE_OFF_JOB
from rmctl.resources.quantities import MIB
from rmctl.resources.records.blobs import ROOT
from rmctl.resources.records.images import JOB_DIRECTORY

MAX_OUTPUT_BYTES = 2 * MIB
"""In base64, this fits within the limit for a step's result."""
MAX_PATH_LENGTH = 255


@dataclass(frozen=True)
class JobResult:
    """A job that has succeeded. `output` is the content of the file named by `fetch`, and empty without `fetch`."""

    bundle: str
    output: bytes = b""

    def to_document(self) -> Document:
        return {"bundle": self.bundle, "output": b64encode(self.output).decode()}

    @classmethod
    def from_document(cls, stored: Document) -> JobResult:
        return cls(stored["bundle"], b64decode(stored["output"]))


def job_request(entry: Document, pool: str, send: Path | str | None, fetch: str | None) -> Document:
    """Raises TypeError or ValueError. The server validates the entry's other fields."""
    require_strings(pool=pool)
    _check_entry(entry)
    defaults: Document = {"jobName": ONE_OFF_JOB, "runToCompletion": True}
    if fetch is not None:
        _check_fetch(entry, fetch)
        defaults["writableDirectory"] = True
    if send is not None:
        if send == "":
            raise ValueError('send: expected the path of a directory, got ""')
        if ROOT in entry.get("files", {}):
            raise ValueError(f'send: cannot be combined with entry.files["{ROOT}"]')
        send = str(Path(send).absolute())
    if entry.get("image") and (send or fetch):
        defaults["workingDir"] = JOB_DIRECTORY
    requirements = {"onRuntimeFailure": "drop", **entry.get("requirements", {})}
    complete = json.loads(canonical({**defaults, **entry, "requirements": requirements}))
    return {"entry": complete, "pool": pool, "send": send, "fetch": fetch}


def _check_entry(entry: Document) -> None:
    if not isinstance(entry, dict):
        raise TypeError(f"entry: expected a dict, got {type(entry).__name__}")
    for field in ("files", "requirements"):
        if not isinstance(entry.get(field, {}), dict):
            raise TypeError(f"entry.{field}: expected a dict, got {type(entry[field]).__name__}")
    if entry.get("schedule") or not entry.get("runToCompletion", True):
        raise ValueError("entry: a step must end, so it can have neither a schedule nor runToCompletion: false")


def _check_fetch(entry: Document, fetch: str) -> None:
    require_strings(fetch=fetch)
    path = PurePosixPath(fetch)
    if path.is_absolute() or not path.parts or ".." in path.parts:
        raise ValueError(f"fetch: expected the relative path of a file in the job's directory, got {fetch!r}")
    if len(fetch) > MAX_PATH_LENGTH or not fetch.isprintable():
        raise ValueError(f"fetch: expected at most {MAX_PATH_LENGTH} printable characters, got {fetch[:80]!r}")
    for field in ("tasks", "singleUse"):
        if entry.get(field):
            raise ValueError(f"fetch: cannot be combined with entry.{field}; let the job upload its results")
