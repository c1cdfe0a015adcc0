"""Remembers which page a reader has, so that an open page costs next to nothing while nothing happens."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from threading import Lock
from typing import NamedTuple

from rmctl.store import changes, pauses
from rmctl.store.db.transaction import Tx

MOST_PAGES = 2000
VALID_SECONDS = 60
"""Some words of a page depend on the time alone."""


class Stamp(NamedTuple):
    """Equal stamps mean the same page."""

    revision: int
    paused: bool
    minute: int
    beside: int


def stamp(tx: Tx, beside: Hashable) -> Stamp:
    """`beside` are the parts of the page that change without a revision."""
    return Stamp(changes.head(tx), pauses.find_hold(tx) is not None, int(tx.now // VALID_SECONDS), hash(beside))


class Known:
    """The tags of pages by address and reader, and the stamps that they had."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._pages: OrderedDict[tuple[str, ...], tuple[Stamp, str]] = OrderedDict()

    def is_fresh(self, page: tuple[str, ...], tag: str, now: Stamp) -> bool:
        with self._lock:
            return bool(tag) and self._pages.get(page) == (now, tag)

    def remember(self, page: tuple[str, ...], tag: str, at: Stamp) -> None:
        with self._lock:
            self._pages[page] = (at, tag)
            self._pages.move_to_end(page)
            if len(self._pages) > MOST_PAGES:
                self._pages.popitem(last=False)
