"""Spawns the shim that starts a job, and waits for its response."""

from __future__ import annotations

import errno
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from rmctl.agent.errors import AGENT_FAULT
from rmctl.agent.jobs.directories import InstanceDirectory
from rmctl.agent.shim.child import SHIM_FAULT
from rmctl.agent.shim.files import memory_file
from rmctl.agent.shim.processes import shim_failed
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import INVALID_SPEC, NO_PROGRAM

CODE = "import sys; sys.path.append(sys.argv[1]); from rmctl.agent.shim.main import main; sys.exit(main(sys.argv[2]))"
ROOT = str(Path(__file__).absolute().parents[3])
ISOLATED_PYTHON = (sys.executable, "-I", "-S", "-X", "utf8", "-c")
"""The command prefix for running Python code with only the standard library."""
SHIM_COMMAND = (*ISOLATED_PYTHON, CODE, ROOT)
UMASK = 0o022
SHIM_ERRORS = "shim.err"
MAX_ERROR_LENGTH = 500
REJECTION_CODES = {
    **dict.fromkeys((errno.ENOENT, errno.EACCES, errno.EPERM, errno.ENOEXEC), NO_PROGRAM),
    **dict.fromkeys((errno.ENOTDIR, errno.ELOOP, errno.EISDIR), NO_PROGRAM),
    **dict.fromkeys((errno.E2BIG, errno.ENAMETOOLONG, errno.EINVAL), INVALID_SPEC),
}
"""Errors that a retry on this node cannot fix. NO_PROGRAM is specific to the node; INVALID_SPEC applies to all."""


@dataclass(frozen=True)
class Launched:
    """The job is running. The agent must reap its parent process, `shim`."""

    pid: int
    shim: subprocess.Popen[bytes]


@dataclass(frozen=True)
class NotLaunched:
    """The job could not be started. If `code` is set, the job is rejected; otherwise a retry may succeed."""

    reason: str
    code: str = ""


def launch(
    directory: InstanceDirectory,
    *,
    command: tuple[str, ...],
    env: Mapping[str, str],
    cwd: int,
    grace: float,
    fence: Path | None,
    output: Document,
    group: str = "",
    cpus: tuple[int, ...] = (),
    text: str = "",
    clear: tuple[str, ...] = (),
) -> Launched | NotLaunched:
    """Start a job, and block until it is running or has failed to start.

    `cwd` is a descriptor of the working directory. `fence` is a file with the deadline at which the job stops if the
    server is unreachable. `output` configures `shim.output.Writer`. `group` is the job's cgroup, and `cpus` its CPU
    affinity. `text` is its standard input, and `clear` is a cleanup command that receives the same input after the job
    exits. The request is passed as an in-memory file, so secrets outlive this agent without being written to disk.
    """
    lock = directory.lock()
    if lock is None:
        return NotLaunched("this instance is already being started")
    try:
        request = {
            "instance": directory.path.name,
            "command": command,
            "env": dict(env),
            "cwd": cwd,
            "lock": lock,
            "grace": grace,
            "fence": None if fence is None else str(fence),
            "output": output,
            "group": group,
            "cpus": cpus,
            "umask": UMASK,
            "input": text,
            "clear": clear,
        }
        shim = _spawn(directory, request, (lock, cwd))
        assert shim.stdout is not None
        with shim.stdout as stdout:
            line = stdout.readline()
    finally:
        os.close(lock)
    return _parse_response(directory, line, command[0], shim)


def _spawn(directory: InstanceDirectory, request: Document, pass_fds: tuple[int, ...]) -> subprocess.Popen[bytes]:
    with (
        (directory.path / SHIM_ERRORS).open("ab") as errors,
        os.fdopen(memory_file(json.dumps(request).encode()), "rb") as stdin,
    ):
        return subprocess.Popen(
            (*SHIM_COMMAND, str(directory.path)),
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=errors,
            env={"PATH": os.defpath},
            pass_fds=pass_fds,
            start_new_session=True,
        )


def _parse_response(
    directory: InstanceDirectory, line: bytes, program: str, shim: subprocess.Popen[bytes]
) -> Launched | NotLaunched:
    try:
        response = json.loads(line)
    except ValueError:
        shim.wait()
        job = directory.job()
        if job is not None:  # it may have run, so its exit is determined like any other
            return Launched(job.pid, shim)
        error = last_shim_error(directory)
        return NotLaunched(f"the shim exited before starting the job{f': {error}' if error else ''}")
    if "pid" in response:
        return Launched(response["pid"], shim)
    shim.wait()
    if response["errno"] == SHIM_FAULT:
        return NotLaunched(shim_failed(response["error"]), AGENT_FAULT)
    return NotLaunched(f"{program}: {response['error']}", REJECTION_CODES.get(response["errno"], ""))


def last_shim_error(directory: InstanceDirectory) -> str:
    """Return the last line of the shim's stderr, which names the exception if the shim crashed."""
    try:
        return (directory.path / SHIM_ERRORS).read_text(errors="replace").strip().rpartition("\n")[2][:MAX_ERROR_LENGTH]
    except OSError:
        return ""
