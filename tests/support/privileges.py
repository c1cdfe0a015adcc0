"""Makes file permissions apply to a test even if it runs as root."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

CAPABILITY_VERSION_3 = 0x20080522
T = TypeVar("T")


def drop_capabilities() -> None:
    """Drop all capabilities of the calling thread. Threads that it starts inherit this."""
    header, sets = (ctypes.c_uint32 * 2)(CAPABILITY_VERSION_3, 0), (ctypes.c_uint32 * 6)()
    assert ctypes.CDLL(None).capset(header, sets) == 0


def unprivileged(work: Callable[[], T]) -> T:
    """Run `work` in a thread without capabilities."""
    with ThreadPoolExecutor(1, initializer=drop_capabilities) as thread:
        return thread.submit(work).result()
