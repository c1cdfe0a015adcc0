"""Polls for a state that another process produces."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")
POLL_SECONDS = 0.05


def until(read: Callable[[], T], predicate: Callable[[T], Any] = bool) -> T:
    """Poll `read`, and return the first value that satisfies the predicate. Only the test's timeout ends the wait."""
    while not predicate(value := read()):
        time.sleep(POLL_SECONDS)
    return value
