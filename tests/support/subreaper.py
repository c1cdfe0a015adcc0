"""Runs a command, and adopts its orphaned descendants: `python subreaper.py COMMAND...`.

The kernel credits a process's CPU time to whoever reaps it. Without this, the caller's `times` would miss every daemon,
such as PostgreSQL, conmon and the shims of a killed agent.
"""

from __future__ import annotations

import ctypes
import os
import signal
import subprocess
import sys
import time

PR_SET_CHILD_SUBREAPER = 36
GRACE_SECONDS = 5.0
"""How long daemons may take to exit after the command. The CPU time of those that keep running is not counted."""
POLL_SECONDS = 0.05


def main(command: list[str]) -> int:
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot become a subreaper")
    process = subprocess.Popen(command)
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C reaches the command too, which needs time to clean up
    while process.returncode is None:
        pid, status = os.wait()
        if pid == process.pid:
            process.returncode = os.waitstatus_to_exitcode(status)
    if not reap_remaining():
        print(f"warning: `{' '.join(command)}` has left processes running", file=sys.stderr)
    return 128 - process.returncode if process.returncode < 0 else process.returncode


def reap_remaining() -> bool:
    """Return True if every descendant has exited within the grace period."""
    deadline = time.monotonic() + GRACE_SECONDS
    while time.monotonic() < deadline:
        try:
            pid, _ = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return True
        if not pid:
            time.sleep(POLL_SECONDS)
    return False


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
