"""A counting job that supports handovers, and a way to suspend a process."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator

COUNTER = """
import os, sys, time
from rmctl.handover import Handover

handover = Handover()
number = int(handover.start(os.environ["RM_INSTANCE"]) or 1)
sink = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
while True:
    os.write(sink, b"%d\\n" % number)
    time.sleep(0.001)
    number += 1
    handover.checkpoint(lambda payload: f"{number}")
"""


@contextlib.contextmanager
def frozen(pid: int) -> Iterator[None]:
    """Suspend a process for the duration of the block."""
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
