"""A helper process that kills an `exec` command when the agent stops waiting for it, even if the agent is killed.

It reads the command's process group ID from a pipe that only the agent holds open, and acts on end of file.
"""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress

from rmctl.agent.jobs.launch import ISOLATED_PYTHON

CODE = """\
import contextlib, os, signal, subprocess, sys
if group := sys.stdin.read():
    with contextlib.suppress(OSError):
        os.killpg(int(group), signal.SIGKILL)
    if sys.argv[1:]:
        subprocess.run(sys.argv[1:], timeout=60)
"""
KILL_MARKED = """\
for process in /proc/[0-9]*; do
    while read -r line || [ -n "$line" ]; do
        case $line in *"$0"*) kill -9 "${process#/proc/}"; break;; esac
    done <"$process/environ"
done
"""
"""Kills processes whose environment contains `$0`. Uses only shell builtins, because images may have nothing else."""


class Watchdog:
    def __init__(self, wrapper: Sequence[str], mark: str) -> None:
        """`wrapper` runs a command in the job's container, if it has one. Raises OSError.

        Container engines cannot signal an exec command, so a shell in the container finds the command's processes by
        `mark`, a NAME=VALUE pair in their environment.
        """
        cleanup = (*wrapper, "sh", "-c", KILL_MARKED, mark) if wrapper else ()
        self._process = subprocess.Popen(
            (*ISOLATED_PYTHON, CODE, *cleanup),
            env={"PATH": os.defpath},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            start_new_session=True,
        )

    def watch(self, group: int) -> None:
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.write(str(group).encode())

    def release(self, *, kill_command: bool) -> None:
        """Release the watchdog without blocking, because killing a command in a container depends on the engine."""
        assert self._process.stdin is not None
        if not kill_command:
            self._process.kill()
        self._process.stdin.close()
        threading.Thread(target=self._process.wait, daemon=True).start()
