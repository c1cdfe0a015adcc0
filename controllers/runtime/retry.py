"""Delays between retries of a failing key, and writes that are retried until they are stored."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, TypeVar

import structlog

from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.errors import Failed
from rmctl.store.store import Store

FIRST_SECONDS = 1.0
CAP_SECONDS = 60.0
MAX_EXPONENT = 30
T = TypeVar("T")
log = structlog.get_logger("rmctl.store")
RETRY_SECONDS = 1.0


class Draws(Protocol):
    def uniform(self, a: float, b: float) -> float: ...


def backoff(errors: int, random: Draws) -> float:
    """Seconds after the nth error in a row (1 s × 2ⁿ⁻¹, cap 60 s, then a factor in [0.8, 1.2])."""
    return exponential_delay(max(errors, 1), FIRST_SECONDS, CAP_SECONDS) * random.uniform(0.8, 1.2)


def exponential_delay(failures: int, first_seconds: float, cap_seconds: float) -> float:
    """Seconds after the nth failure in a row: `first_seconds` × 2ⁿ⁻¹, up to `cap_seconds`."""
    return min(first_seconds * 2.0 ** min(failures - 1, MAX_EXPONENT), cap_seconds)


class RetryingWriter:
    """Repeats writes that the store refuses, such as on a full disk, so that a background task survives them."""

    def __init__(self, store: Store, environment: Environment) -> None:
        self._store = store
        self._over = environment.signal()

    @property
    def over(self) -> bool:
        return self._over.is_set()

    def write(self, fn: Callable[[Tx], T]) -> T:
        """As `Store.write`. Raises Failed only after `stop`."""
        while True:
            try:
                return self._store.write(fn)
            except Failed as failed:
                if self.over:
                    raise
                self.rest(failed)

    def rest(self, failed: Failed) -> None:
        """Wait before the next try; after `stop` return at once."""
        log.warning("the store refuses writes", error=str(failed))
        self._over.wait(RETRY_SECONDS)

    def stop(self) -> None:
        """Try each write at most once more."""
        self._over.set()
