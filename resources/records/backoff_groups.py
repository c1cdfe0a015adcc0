"""Groups a tier's backoffs for display, since one failed launch can block dozens of instance types."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

BackoffRow = tuple[str, str, str, str]
"""Instance types, location, end time in RFC 3339, and reason."""
MAX_NAMED_TYPES = 3


def group_backoffs(rows: Iterable[BackoffRow]) -> Iterator[BackoffRow]:
    """Yield one row per location and reason, with the earliest end time."""
    groups: dict[tuple[str, str], list[tuple[str, str]]] = {}
    for instance_type, location, until, reason in rows:
        groups.setdefault((location, reason), []).append((instance_type, until))
    for (location, reason), group in groups.items():
        names = ", ".join(name for name, _ in group[:MAX_NAMED_TYPES])
        more = f" and {len(group) - MAX_NAMED_TYPES} more" if len(group) > MAX_NAMED_TYPES else ""
        yield names + more, location, min(until for _, until in group), reason
