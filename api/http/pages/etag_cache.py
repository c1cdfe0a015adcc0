"""Caches each viewer's page ETag, so that polling an unchanged page is nearly free."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from threading import Lock
from typing import NamedTuple

from rmctl.store import changes, pauses
from rmctl.store.db.transaction import Tx

MAX_PAGES = 2000
CACHE_TTL_SECONDS = 60
"""Cache entries expire because some page text depends only on the current time."""


class Stamp(NamedTuple):
    """A fingerprint of a page's inputs. Equal stamps produce identical pages."""

    revision: int
    paused: bool
    minute: int
    unversioned: int


def stamp(tx: Tx, unversioned: Hashable) -> Stamp:
    """Compute a page's stamp. `unversioned` covers the page content that can change without a new revision."""
    return Stamp(
        changes.head(tx), pauses.find_hold(tx) is not None, int(tx.now // CACHE_TTL_SECONDS), hash(unversioned)
    )


class ETagCache:
    """A bounded cache of page ETags and their stamps, keyed by URL and viewer."""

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
            if len(self._pages) > MAX_PAGES:
                self._pages.popitem(last=False)
