"""Formats the result of `rmctl plan --improve`, and the replacements that `rmctl plan -f` foresees."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import safe
from rmctl.cli.views.wire import Document
from rmctl.resources.quantities import format_spend

MAX_LEFT_BEHIND = 10


def improvement_lines(improvement: Document) -> Iterator[str]:
    if current := improvement.get("current"):
        yield safe(f"in progress: {current['reason']}: {current['summary']}")
    rows = ((each["reason"], "yes" if each["enabled"] else "no", each["message"]) for each in improvement["findings"])
    yield from table_lines([("REASON", "ENABLED", "NEXT ACTION"), *rows])


def replacement_lines(preview: Document) -> Iterator[str]:
    total, problem, left_behind = preview["outdated"], preview.get("incomplete"), preview["leftBehind"]
    replaced = f"{preview['replaced']} of {total} outdated {'instance' if total == 1 else 'instances'}"
    if problem:
        yield safe(f"pool/{preview['pool']} would replace at least {replaced} (incomplete: {problem})")
    else:
        yield safe(f"pool/{preview['pool']} would replace {replaced}")
    cost = preview["perHour"]
    rows = [
        ("cost before", format_spend(cost["before"], None)),
        ("peak so far" if problem else "at the peak", format_spend(cost["peak"], None)),
        ("cost so far" if problem else "afterwards", format_spend(cost["after"], None, preview["unpriced"])),
        *(("left behind", f"{each['node']}: {each['reason']}") for each in left_behind[:MAX_LEFT_BEHIND]),
    ]
    if len(left_behind) > MAX_LEFT_BEHIND:
        rows.append(("left behind", f"{len(left_behind) - MAX_LEFT_BEHIND} more; `-o yaml` lists them all"))
    yield from (safe(f"  {label:11}  {text}") for label, text in rows)
