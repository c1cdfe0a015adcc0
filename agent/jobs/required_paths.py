"""Checks a job's `requiredPaths` before it starts, without creating or opening anything."""

from __future__ import annotations

import os
from pathlib import Path

from rmctl.agent.errors import JobRejected
from rmctl.agent.shim.accounts import acting_as
from rmctl.agent.start_request import StartRequest
from rmctl.resources.records.effect import NO_PATH


def check(request: StartRequest) -> None:
    """Uses the job's own access to files, and can block on a network file system. Raises JobRejected."""
    with acting_as(request.account):
        for path in request.required_paths:
            is_directory = path.endswith("/")
            try:
                problem = _entering_problem(path) if is_directory else _writing_problem(Path(path))
            except OSError as error:
                problem = error.strerror or str(error)
            if problem:
                raise JobRejected(NO_PATH, f"cannot {'enter' if is_directory else 'write'} {path}: {problem}")


def _entering_problem(directory: str) -> str | None:
    os.stat(f"{directory}.")  # noqa: PTH116 - the dot requires permission to search, and pathlib would drop it
    return None


def _writing_problem(file: Path) -> str | None:
    if file.is_dir():
        return "it is a directory"
    if file.exists():
        return None if os.access(file, os.W_OK, effective_ids=True) else "it is not writable"
    _entering_problem(f"{file.parent}/")
    return None if os.access(file.parent, os.W_OK, effective_ids=True) else "its directory is not writable"
