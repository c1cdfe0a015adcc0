"""Sends a job's start request to a new shim, and waits for its response."""

from __future__ import annotations

import errno
import json
import os
import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from rmctl.agent.errors import AGENT_FAULT
from rmctl.agent.files.directories import SHIM_ERRORS, InstanceDirectory
from rmctl.agent.jobs.cgroup_source import CgroupSource, shim_unit
from rmctl.agent.jobs.fork_client import ForkClient, last_line
from rmctl.agent.shim import cgroups
from rmctl.agent.shim.accounts import Account
from rmctl.agent.shim.child import SHIM_FAULT
from rmctl.agent.shim.files import encode_json, memory_file
from rmctl.agent.shim.fork_server import CWD_FD, LOCK_FD
from rmctl.agent.shim.processes import shim_failed
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import INVALID_SPEC, NO_PROGRAM

UMASK = 0o022
RETURN_TASKS_SECONDS = 2.0
"""A slot returns the tasks of a batch that it has not started after this long, so that other slots can run them."""
MAX_RESPONSE_BYTES = 64 * 1024
REJECTION_CODES = {
    **dict.fromkeys((errno.ENOENT, errno.EACCES, errno.EPERM, errno.ENOEXEC), NO_PROGRAM),
    **dict.fromkeys((errno.ENOTDIR, errno.ELOOP, errno.EISDIR), NO_PROGRAM),
    **dict.fromkeys((errno.E2BIG, errno.ENAMETOOLONG, errno.EINVAL), INVALID_SPEC),
}
"""Errors that a retry on this node cannot fix. NO_PROGRAM is specific to the node; INVALID_SPEC applies to all."""


@dataclass(frozen=True)
class Launched:
    """The job is running."""

    pid: int


@dataclass(frozen=True)
class NotLaunched:
    """The job could not be started. If `code` is set, the job is rejected; otherwise a retry may succeed."""

    reason: str
    code: str = ""


def launch(
    shims: ForkClient,
    directory: InstanceDirectory,
    *,
    command: tuple[str, ...],
    env: Mapping[str, str],
    cwd: int,
    grace: float,
    fence: Path | None,
    output: Document,
    cgroup_source: CgroupSource = shim_unit,
    limits: tuple[int, str] = (0, ""),
    cpus: tuple[int, ...] = (),
    text: str = "",
    clear: tuple[str, ...] = (),
    time_limit: float = 0,
    warning: tuple[int, float] = (0, 0),
    slot: bool = False,
    account: Account | None = None,
    submit_dir: str = "",
    notice: str = "",
) -> Launched | NotLaunched:
    """Start a job, and block until it is running or has failed to start. Raises OSError.

    `cwd` is a descriptor of the working directory. `fence` is a file with the deadline at which the job stops if the
    server is unreachable. `output` configures `shim.output.Writer`. `limits` holds the memory in MiB and the CPU list
    of the job's cgroup. `cpus` is the job's CPU affinity. `text` is its standard input, and
    `clear` is a cleanup command that receives the same input after the job exits. `time_limit` is in seconds, or 0 for
    none, and `warning` is a signal and how long before that limit it is sent. A `slot` runs batches of tasks instead
    of `command`. With an `account`, the job runs as that user, in `submit_dir` if it can, and always in the cgroup from
    `cgroup_source`. A `notice` becomes the first line of the log.

    The request is passed as an in-memory file, so secrets outlive this agent without being written to disk.
    """
    lock = directory.lock()
    if lock is None:
        return NotLaunched("this instance is already being started")
    try:
        request = {
            "instance": directory.path.name,
            "command": command,
            "env": dict(env),
            "cwd": CWD_FD,
            "lock": LOCK_FD,
            "grace": grace,
            "fence": None if fence is None else str(fence),
            "output": output,
            "limits": limits,
            "cpus": cpus,
            "umask": UMASK,
            "input": text,
            "clear": clear,
            "time_limit": time_limit,
            "warning": warning,
            "notice": notice,
            "slot": RETURN_TASKS_SECONDS if slot else 0,
        }
        if not clear:  # otherwise the job's processes outlive it, because they are the container engine's children
            directory.set_self_contained()
        with shims.fork() as shim:
            root = cgroup_source(directory.path.name, shim.pid) if any(limits) or account else ""
            if account is not None:
                request |= {"account": account, "submit_dir": submit_dir, "scope": root}
            request["group"] = cgroups.create(root, directory.path.name, *limits)
            _send_request(shim.channel, directory, request, lock, cwd)
            line = _receive_response(shim.channel)
    finally:
        os.close(lock)
    return _parse_response(directory, line, command[0])


def _send_request(channel: socket.socket, directory: InstanceDirectory, request: Document, lock: int, cwd: int) -> None:
    errors = directory.open_shim_errors()
    try:
        stdin = memory_file(encode_json(request))
        try:
            socket.send_fds(channel, [os.fsencode(directory.path)], [stdin, errors, lock, cwd])
        finally:
            os.close(stdin)
    finally:
        os.close(errors)


def _receive_response(channel: socket.socket) -> bytes:
    """Return the shim's response, which is empty if the shim has died."""
    with suppress(ConnectionError):
        return channel.recv(MAX_RESPONSE_BYTES)
    return b""


def _parse_response(directory: InstanceDirectory, line: bytes, program: str) -> Launched | NotLaunched:
    try:
        response = json.loads(line)
    except ValueError:
        directory.wait_for_shim()
        job = directory.job()
        if job is not None:  # it may have run, so its exit is determined like any other
            return Launched(job.pid)
        error = last_shim_error(directory)
        return NotLaunched(f"the shim exited before starting the job{f': {error}' if error else ''}")
    if "pid" in response:
        return Launched(response["pid"])
    directory.wait_for_shim()
    if response["errno"] == SHIM_FAULT:
        return NotLaunched(shim_failed(response["error"]), AGENT_FAULT)
    return NotLaunched(f"{program}: {response['error']}", REJECTION_CODES.get(response["errno"], ""))


def last_shim_error(directory: InstanceDirectory) -> str | None:
    """Return the exception that crashed the shim, or None."""
    try:
        return last_line((directory.path / SHIM_ERRORS).read_bytes())
    except OSError:
        return None
