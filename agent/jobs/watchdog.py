"""A process that kills an `exec` command once the agent stops waiting for it, even if the agent itself was killed.

It reads the command's process group from a pipe that only the agent holds open, and acts on end of file.
"""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress

from rmctl.agent.jobs.launch import START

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
"""Kills the processes whose environment contains `$0`. It uses only shell builtins, since images have little else."""


class Watchdog:
    def __init__(self, wrapper: Sequence[str], mark: str) -> None:
        """`wrapper` runs a command in the job's container, if it has one. Raises OSError.

        Container engines cannot signal a command that they have started, so a shell in the container finds its
        processes by `mark`, a NAME=VALUE in their environment.
        """
        cleanup = (*wrapper, "sh", "-c", KILL_MARKED, mark) if wrapper else ()
        self._process = subprocess.Popen(
            (*START, CODE, *cleanup),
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
        """Does not block: killing a command in a container takes as long as its engine does."""
        assert self._process.stdin is not None
        if not kill_command:
            self._process.kill()
        self._process.stdin.close()
        threading.Thread(target=self._process.wait, daemon=True).start()
