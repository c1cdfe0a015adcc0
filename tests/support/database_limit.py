"""Limits the size of a SQLite store, as a full disk would."""

from __future__ import annotations

from rmctl.store.store import Store

NO_LIMIT = 1 << 30


def limit(store: Store, pages: int | None) -> None:
    """Lets the writer connection grow the database by at most `pages`. None removes the limit."""
    driver = store.writer._connection.driver
    (now,) = driver.execute("PRAGMA page_count").fetchone()
    driver.execute(f"PRAGMA max_page_count={NO_LIMIT if pages is None else now + pages}")
