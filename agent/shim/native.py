"""The C functions that the shim calls without the standard library's wrappers.

Like every module that the shim imports, this one uses only the standard library.
"""

from __future__ import annotations

import ctypes
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import signal
else:
    import _signal as signal  # `signal` wraps every number in an enum, which costs each shim time and memory

__all__ = ["become_subreaper", "die_with_parent", "memfd_create", "signal"]

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36

_libc = ctypes.CDLL(None)
_prctl = _libc.prctl
memfd_create = getattr(_libc, "memfd_create", None)
"""Some builds of Python lack `os.memfd_create`, and glibc has had the function only since 2.27."""


def become_subreaper() -> None:
    """Become the parent of any descendant whose own parent exits."""
    _prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def die_with_parent() -> None:
    _prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
