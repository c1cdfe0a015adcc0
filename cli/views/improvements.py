"""Formats the result of `rmctl plan --improve`."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import safe
from rmctl.cli.views.wire import Document


def improvement_lines(improvement: Document) -> Iterator[str]:
    if current := improvement.get("current"):
        yield safe(f"in progress: {current['reason']}: {current['summary']}")
    rows = ((each["reason"], "yes" if each["enabled"] else "no", each["message"]) for each in improvement["findings"])
    yield from table_lines([("REASON", "ENABLED", "NEXT ACTION"), *rows])
