"""Redacts a report for a project-scoped caller; used by both `rmctl why` and the web pages."""

from __future__ import annotations

from functools import partial
from typing import get_args

from rmctl.api.http.access.projects import belongs_to_edge
from rmctl.api.http.presenters.report import Advice, Report, Row
from rmctl.resources.kinds.drain import DrainJobState
from rmctl.resources.permitted_commands import SHARED_KINDS, fleet_kind, permitted_step


def for_limited_caller(report: Report, resource: object, *, is_member: bool = False) -> Report:
    """The edge's output is left out, because it holds the requests of every project."""
    permitted = partial(permitted_step, is_member=is_member)
    return report._replace(
        sections=tuple(
            section if section.is_output else section._replace(rows=tuple(map(visible_row, section.rows)))
            for section in report.sections
            if not (section.is_output and belongs_to_edge(resource))
        ),
        steps=tuple(dict.fromkeys(map(permitted, report.steps))),
        steps_after_describe=tuple(dict.fromkeys(map(permitted, report.steps_after_describe))),
    )


def visible_row(row: Row) -> Row:
    """Show only the name of a fleet-wide resource such as a drain, since its details can reveal other projects.

    A drain's entry for the caller's own job is left intact.
    """
    if isinstance(row, str):
        return Advice(row.text, permitted_step(row.command)) if isinstance(row, Advice) else row
    if len(row) < 2 or fleet_kind(row[0]) in (None, *SHARED_KINDS) or row[1] in get_args(DrainJobState):
        return row
    return row[:1]
