"""The text of a message about problems."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.kinds.alert.groups import OUTAGE, leading
from rmctl.controllers.messages import counted
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.alert import ReportedProblem
from rmctl.resources.records.messages import scoped
from rmctl.resources.records.problem import Problem

LISTED = 10
"""So many problems are described; the others are counted."""
TEST = "This is a test: problems will be reported here."


def message_of(
    alert: str,
    fresh: Sequence[Problem],
    lasting: Sequence[Problem],
    ended: Sequence[ReportedProblem],
) -> Document:
    """Subject, text and items of a message. `lasting` were reported before, `ended` are over.

    The subject and the text name one problem per group, and the items all of them. Without problems it is a test.
    """
    new, repeated, over = leading(fresh), leading(lasting), _first_per_group(ended)
    subject = _subject(new, repeated, over)
    sections = (
        _section("", [_line(problem) for problem in new], _list_command(new)),
        _section("Still there:", [_line(problem) for problem in repeated], _list_command(repeated)),
        _section("Over:", [_ended_line(record) for record in over]),
    )
    text = "\n\n".join("\n".join(lines) for lines in sections if lines)
    items = [
        *(_item(one) for one in (*fresh, *lasting)[:LISTED]),
        *({"state": "over", "resource": one.resource, "condition": one.condition} for one in ended[:LISTED]),
    ]
    return {"subject": f"rmctl: {subject or f'test of alert {alert}'}", "text": text or TEST, "items": items}


def _first_per_group(ended: Sequence[ReportedProblem]) -> list[ReportedProblem]:
    groups: dict[str, ReportedProblem] = {}
    for record in ended:
        groups.setdefault(record.group or record.uid, record)
    return list(groups.values())


def _subject(fresh: Sequence[Problem], lasting: Sequence[Problem], ended: Sequence[ReportedProblem]) -> str:
    if len(fresh) == 1 and not lasting and not ended:
        return f"{name_of(fresh[0])} {fresh[0].reason}"
    if len(ended) == 1 and not lasting and not fresh:
        return f"over: {ended[0].resource} {ended[0].condition}"
    parts = (
        (counted(len(fresh), "problem"), fresh),
        (f"{len(lasting)} still there", lasting),
        (f"{len(ended)} over", ended),
    )
    return ", ".join(words for words, found in parts if found)


def _list_command(problems: Sequence[Problem]) -> str:
    projects = {problem.ref.project for problem in problems} - {""}
    command = "rmctl get resources --problems"
    return f"{command} -A" if len(projects) > 1 else scoped(command, min(projects, default=""))


def _section(title: str, lines: list[str], command: str = "") -> list[str]:
    if not lines:
        return []
    hint = f": {command}" if command else ""
    more = [f"- and {len(lines) - LISTED} more{hint}"] if len(lines) > LISTED else []
    return [*([title] if title else []), *lines[:LISTED], *more]


def _line(one: Problem) -> str:
    name, words = name_of(one), one.message or one.reason
    if words in one.unready:
        words = one.unready
    elif one.condition == OUTAGE and one.unready:  # every other condition states its own cause
        words = f"{words.rstrip('.')}; {one.unready}"
    words = scoped(words, one.ref.project)
    return f"- {name} since {rfc3339(float(int(one.since)))}: {words}\n  rmctl why {_target(one)}"


def _ended_line(one: ReportedProblem) -> str:
    assert one.cleared_at is not None
    return f"- {one.resource} {one.condition}, after {format_duration(one.cleared_at - one.since)}"


def name_of(one: Problem) -> str:
    """`bundle/site`, or with its project `shop: bundle/site`."""
    return str(one.ref) if one.ref.project in ("", "default") else f"{one.ref.project}: {one.ref}"


def _target(one: Problem) -> str:
    return str(one.ref) if one.ref.project in ("", "default") else f"{one.ref} -n {one.ref.project}"


def _item(one: Problem) -> Document:
    return {
        "state": "problem",
        "resource": name_of(one),
        "condition": one.condition,
        "reason": one.reason,
        "message": one.message,
        "since": rfc3339(one.since),
    }
