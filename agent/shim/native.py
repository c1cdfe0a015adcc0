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

__all__ = ["memfd_create", "signal"]

memfd_create = getattr(ctypes.CDLL(None), "memfd_create", None)
"""Some builds of Python lack `os.memfd_create`, and glibc has had the function only since 2.27."""
