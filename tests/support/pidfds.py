"""`os.pidfd_open` for the builds of Python that lack it, such as conda-forge's."""

from __future__ import annotations

import ctypes
import os

SYS_PIDFD_OPEN = 434  # on every architecture


def pidfd_open(pid: int) -> int:
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
