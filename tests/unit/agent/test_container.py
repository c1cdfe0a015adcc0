"""The agent as PID 1 in its own PID namespace."""

from __future__ import annotations

import subprocess
import sys

import pytest

UNSHARE = ["unshare", "--map-root-user", "--pid", "--fork", "--mount-proc"]
SCRIPT = """
import os, select, signal, subprocess, sys
from rmctl.agent.signals import run_with_init
from tests.support.pidfds import pidfd_open

def run():
    started = subprocess.run(["sh", "-c", "sleep 0.1 >/dev/null & echo $!"], stdout=subprocess.PIPE, check=True)
    orphan = int(started.stdout)
    select.select([pidfd_open(orphan)], [], [])
    for _ in range(100_000):
        if not os.path.exists(f"/proc/{orphan}"):
            break
        os.sched_yield()
    else:
        return 1
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
    os.kill(1, signal.SIGTERM)
    return 7 if signal.sigwait([signal.SIGTERM]) else 2

sys.exit(run_with_init(run))
"""


@pytest.mark.needs("user-namespaces")
def test_pid_1_reaps_orphans_and_forwards_signals() -> None:
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode:
        print("cannot create a PID namespace on this host")
        return
    result = subprocess.run([*UNSHARE, sys.executable, "-c", SCRIPT], capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (7, "")
