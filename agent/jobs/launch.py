"""Starts a shim, which starts the job, and waits for its answer."""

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
from rmctl.agent.jobs.folders import Folder
from rmctl.agent.shim.child import SHIM_FAULT
from rmctl.agent.shim.files import memory_file
from rmctl.agent.shim.processes import shim_failed
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.effect import INVALID_SPEC, NO_PROGRAM

CODE = "import sys; sys.path.append(sys.argv[1]); from rmctl.agent.shim.main import main; sys.exit(main(sys.argv[2]))"
ROOT = str(Path(__file__).absolute().parents[3])
START = (sys.executable, "-I", "-S", "-X", "utf8", "-c")
"""Runs code with the standard library only."""
INTERPRETER = (*START, CODE, ROOT)
UMASK = 0o022
SHIM_ERRORS = "shim.err"
MAX_ERROR_LENGTH = 500
REFUSALS = {
    **dict.fromkeys((errno.ENOENT, errno.EACCES, errno.EPERM, errno.ENOEXEC), NO_PROGRAM),
    **dict.fromkeys((errno.ENOTDIR, errno.ELOOP, errno.EISDIR), NO_PROGRAM),
    **dict.fromkeys((errno.E2BIG, errno.ENAMETOOLONG, errno.EINVAL), INVALID_SPEC),
}
"""Errors that another attempt on this node would meet again: on some nodes the program is missing, or on all."""


@dataclass(frozen=True)
class Launched:
    """The job runs. The agent must reap its parent process `shim`."""

    pid: int
    shim: subprocess.Popen[bytes]


@dataclass(frozen=True)
class NotLaunched:
    """The job could not be started. With a code it is refused; without one another attempt may succeed."""

    reason: str
    code: str = ""


def launch(
    folder: Folder,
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
    """Start a job, and block until it runs or has failed.

    `cwd` is the descriptor of its folder, `fence` a file with the time at which it stops if the server is unreachable,
    `output` the order for `shim.output.Writer`, `group` its control group, and `cpus` its affinity. `text` is its
    standard input, and `clear` a command that gets the same text once the job has ended. The order is passed as a file
    in memory, so that secrets are not written to disk, and yet outlive this agent.
    """
    lock = folder.lock()
    if lock is None:
        return NotLaunched("this instance is being started")
    try:
        order = {
            "instance": folder.path.name,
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
        shim = _spawn(folder, order, (lock, cwd))
        assert shim.stdout is not None
        with shim.stdout as answer:
            words = answer.readline()
    finally:
        os.close(lock)
    return _read_answer(folder, words, command[0], shim)


def _spawn(folder: Folder, order: Document, keep: tuple[int, ...]) -> subprocess.Popen[bytes]:
    with (
        (folder.path / SHIM_ERRORS).open("ab") as errors,
        os.fdopen(memory_file(json.dumps(order).encode()), "rb") as stdin,
    ):
        return subprocess.Popen(
            (*INTERPRETER, str(folder.path)),
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=errors,
            env={"PATH": os.defpath},
            pass_fds=keep,
            start_new_session=True,
        )


def _read_answer(folder: Folder, words: bytes, program: str, shim: subprocess.Popen[bytes]) -> Launched | NotLaunched:
    try:
        answer = json.loads(words)
    except ValueError:
        shim.wait()
        job = folder.job()
        if job is not None:  # it may have run, so its exit is determined like any other
            return Launched(job.pid, shim)
        said = last_shim_error(folder)
        return NotLaunched(f"its shim exited before starting it{f': {said}' if said else ''}")
    if "pid" in answer:
        return Launched(answer["pid"], shim)
    shim.wait()
    if answer["errno"] == SHIM_FAULT:
        return NotLaunched(shim_failed(answer["error"]), AGENT_FAULT)
    return NotLaunched(f"{program}: {answer['error']}", REFUSALS.get(answer["errno"], ""))


def last_shim_error(folder: Folder) -> str:
    """The last line that the shim wrote to stderr, which names its exception if it crashed."""
    try:
        return (folder.path / SHIM_ERRORS).read_text(errors="replace").strip().rpartition("\n")[2][:MAX_ERROR_LENGTH]
    except OSError:
        return ""
