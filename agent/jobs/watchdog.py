"""Starts an `exec` command with a watchdog, which kills it when the agent stops waiting, even if the agent is killed.

A launcher process forks the watchdog and then executes the command, so the command never runs unwatched. The watchdog
reads from a pipe that only the agent holds open. It exits on any input, and kills the command on end of file.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from rmctl.agent.jobs.fork_client import ISOLATED_PYTHON
from rmctl.agent.shim.files import memory_file

EXIT_CANNOT_EXECUTE = 126
LAUNCHER = f"""\
import os, sys, _signal as signal
pipe, variables, count = map(int, sys.argv[1:4])
cleanup, command, group = sys.argv[4 : 4 + count], sys.argv[4 + count :], os.getpid()

def watch():
    for number in range(3):
        os.dup2(os.open(os.devnull, os.O_RDWR), number)
    if not os.read(pipe, 1):
        try:
            os.killpg(group, signal.SIGKILL)
        except OSError:
            pass
        if cleanup:
            signal.alarm(60)
            os.execv(cleanup[0], cleanup)

if os.fork() == 0:  # twice, so that the command has no child that it did not start
    os.setsid()
    os.close(variables)
    os.chdir("/")
    if os.fork() == 0:
        watch()
    os._exit(0)
if os.wait()[1]:
    sys.exit({EXIT_CANNOT_EXECUTE})
os.close(pipe)
with open(variables, "rb") as file:
    env = dict(entry.split(b"=", 1) for entry in file.read().split(b"\\0"))
for number in (signal.SIGPIPE, signal.SIGXFSZ):
    signal.signal(number, signal.SIG_DFL)
try:
    os.execvpe(command[0], command, env)
except (OSError, ValueError) as error:
    print(command[0], getattr(error, "strerror", error), sep=": ", file=sys.stderr)
    sys.exit({EXIT_CANNOT_EXECUTE})
"""
KILL_MARKED = """\
for process in /proc/[0-9]*; do
    while read -r line || [ -n "$line" ]; do
        case $line in *"$0"*) kill -9 "${process#/proc/}"; break;; esac
    done <"$process/environ"
done
"""
"""Kills processes whose environment contains `$0`. Uses only shell builtins, because images may have nothing else."""


class WatchedCommand:
    """A command in its own session, with pipes for its standard streams."""

    def __init__(
        self, argv: Sequence[str], env: Mapping[str, str], cwd: Path, wrapper: Sequence[str], mark: str
    ) -> None:
        """`wrapper` runs a command in the job's container, if it has one. Raises OSError or ValueError.

        Container engines cannot signal an exec command, so a shell in the container finds the command's processes by
        `mark`, a NAME=VALUE pair in their environment.
        """
        cleanup = (*wrapper, "sh", "-c", KILL_MARKED, mark) if wrapper else ()
        # The environment is passed separately, because the launcher's interpreter would obey and modify it.
        with os.fdopen(memory_file(os.fsencode("\0".join(map("=".join, env.items())))), "rb") as variables:
            read_end, self._pipe = os.pipe()
            handles = (read_end, variables.fileno())
            try:
                self.process = subprocess.Popen(
                    (*ISOLATED_PYTHON, LAUNCHER, *map(str, (*handles, len(cleanup))), *cleanup, *wrapper, *argv),
                    env={"PATH": os.defpath},
                    cwd=cwd,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    pass_fds=handles,
                    start_new_session=True,
                )
            except BaseException:
                os.close(self._pipe)
                raise
            finally:
                os.close(read_end)

    def release(self, *, kill_command: bool) -> None:
        """Release the watchdog. Does not block."""
        if not kill_command:
            with suppress(BrokenPipeError):
                os.write(self._pipe, b"x")
        os.close(self._pipe)
