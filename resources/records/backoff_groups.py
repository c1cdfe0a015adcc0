"""A tier's back-offs, grouped for display: a single refusal may close dozens of instance types."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

BackoffRow = tuple[str, str, str, str]
"""Instance types, place, end in RFC 3339, and reason."""
MAX_NAMED_TYPES = 3


def group_backoffs(rows: Iterable[BackoffRow]) -> Iterator[BackoffRow]:
    """One row per place and reason, with the earliest end."""
    groups: dict[tuple[str, str], list[tuple[str, str]]] = {}
    for instance_type, place, until, reason in rows:
        groups.setdefault((place, reason), []).append((instance_type, until))
    for (place, reason), group in groups.items():
        names = ", ".join(name for name, _ in group[:MAX_NAMED_TYPES])
        more = f" and {len(group) - MAX_NAMED_TYPES} more" if len(group) > MAX_NAMED_TYPES else ""
        yield names + more, place, min(until for _, until in group), reason
