"""Redacts a report for a project-scoped caller; used by both `rmctl why` and the web pages."""

from __future__ import annotations

from typing import get_args

from rmctl.api.http.access.projects import SHARED_KINDS, belongs_to_edge
from rmctl.api.http.presenters.report import Advice, Report, Row
from rmctl.resources import commands
from rmctl.resources.kinds.drain import DrainJobState
from rmctl.resources.records.messages import ask_administrator
from rmctl.resources.registry import kind_named

FLEET_VERBS = frozenset({"node", "drain", "evict", "interrupt", "cordon", "uncordon", "doctor", "audit"})
READ_VERBS = ("get", "describe")


def for_limited_caller(report: Report, resource: object) -> Report:
    """The edge's output is left out, because it holds the requests of every project."""
    return report._replace(
        sections=tuple(
            section if section.is_output else section._replace(rows=tuple(map(visible_row, section.rows)))
            for section in report.sections
            if not (section.is_output and belongs_to_edge(resource))
        ),
        steps=tuple(dict.fromkeys(map(permitted_step, report.steps))),
        steps_after_describe=tuple(dict.fromkeys(map(permitted_step, report.steps_after_describe))),
    )


def visible_row(row: Row) -> Row:
    """Show only the name of a fleet-wide resource such as a drain, since its details can reveal other projects.

    A drain's entry for the caller's own job is left intact.
    """
    if isinstance(row, str):
        return Advice(row.text, permitted_step(row.command)) if isinstance(row, Advice) else row
    if len(row) < 2 or _fleet_kind(row[0]) in (None, *SHARED_KINDS) or row[1] in get_args(DrainJobState):
        return row
    return row[:1]


def permitted_step(command: str) -> str:
    """Return the command, its closest permitted equivalent, or a suggestion to ask an administrator to run it."""
    match command.split():
        case ["rmctl", "why", target] if _fleet_kind(target) in SHARED_KINDS:
            return commands.command("describe", target)
        case ["rmctl", verb, target, *_] if verb in READ_VERBS and _fleet_kind(target) in SHARED_KINDS:
            return command
        case ["rmctl", verb, *words] if verb in FLEET_VERBS or [verb, *words] == ["resume", "server"]:
            return ask_administrator(command)
        case ["rmctl", _, target, *_] if _fleet_kind(target):
            return ask_administrator(command)
        case _:
            return command


def _fleet_kind(word: str) -> str | None:
    """Return the kind in `KIND/NAME` if it is fleet-wide, otherwise None."""
    name, slash, _ = word.partition("/")
    kind = kind_named(name) if slash and word.count("/") == 1 else None
    return None if kind is None or kind.namespaced else kind.name
