"""Shares one copy of an array's files, including its secret files, among the slots on a node.

Each version of the files has its own directory inside the job directory, so a new spec does not disturb running tasks:

    jobs/NAME/files-DIGEST    the job directory of the slots that have this version
    jobs/NAME/.files-DIGEST   the lists of its files, and the files that containers mount

Root must not trust an owner's job directory, so the first is there, and the second stays in the data directory.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import astuple
from pathlib import Path
from weakref import WeakValueDictionary

from anyio import Lock

from rmctl.agent.files.job_files import FileLocations
from rmctl.agent.files.secret_memory import SecretMemory
from rmctl.agent.jobs.owners import jobs_directory
from rmctl.agent.logs.masking import digest_of
from rmctl.agent.shim.files import PRIVATE_DIRECTORY, encode_json, read_json, replace_json
from rmctl.agent.start_request import JobFile, StartRequest

Mounts = Mapping[str, str]


def version_of(request: StartRequest, files: Sequence[JobFile], key: bytes) -> str:
    """Return the name of the files' directory, or an empty string if there are none. `key` protects the secrets.

    A container always gets a directory, because the parent holds the mounts of other versions, which it must not edit.
    """
    content = (request.job_uid, bool(request.image), request.container.user, sorted(map(astuple, files)))
    return f"files-{digest_of(encode_json(content), key)[:16]}" if files or request.image else ""


class SharedFiles:
    """Tracks the slots that use each version. The first one writes the files, and the last one removes the secrets.

    The files are not rewritten while they are in use, because replacing a file unmounts it from running containers.
    """

    def __init__(self, data: Path, memory: SecretMemory) -> None:
        self._data = data
        self._memory = memory
        self._slots: dict[str, set[str]] = {}
        self._locks: WeakValueDictionary[str, Lock] = WeakValueDictionary()

    def list_versions(self) -> set[str]:
        return set(self._slots)

    def adopt(self, request: StartRequest) -> None:
        if request.files_version:
            self._slots.setdefault(request.files_version, set()).add(request.instance)

    def record_of(self, request: StartRequest) -> Path:
        return jobs_directory(self._data, None) / request.directory_name / f".{request.files_version}" / "files.json"

    async def acquire(self, request: StartRequest, write: Callable[[FileLocations], Awaitable[Mounts]]) -> Mounts:
        """Call `write` unless another slot is using the files, and return the container mounts."""
        version, name = request.files_version, request.directory_name
        job_directory = jobs_directory(self._data, request.account) / name
        record = self.record_of(request)
        state = record.parent
        async with self._locks.setdefault(version, Lock()):
            mounts: Mounts | None = read_json(state / "mounts.json") if version in self._slots else None
            if mounts is None:
                state.mkdir(mode=PRIVATE_DIRECTORY, exist_ok=True)
                paths = (state / "mounts", record)
                mounts = await write(FileLocations(job_directory, version, *paths, request.account))
                replace_json(state / "mounts.json", dict(mounts), sync="none")
            self.adopt(request)
        return mounts

    async def release(self, request: StartRequest) -> None:
        """Call when a slot has ended, or has failed to start."""
        version = request.files_version
        async with self._locks.setdefault(version, Lock()):
            self._slots.get(version, set()).discard(request.instance)
            if not self._slots.get(version):
                self._slots.pop(version, None)
                self._memory.remove(version)
