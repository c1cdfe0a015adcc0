"""Problems grouped by their cause: jobs that wait for the same thing are one entry."""

from __future__ import annotations

import hashlib
import re
import shlex
from collections.abc import Iterable, Sequence
from typing import NamedTuple
from urllib.parse import urlencode

from rmctl.api.http.pages.render import HOME, address
from rmctl.api.http.summary import VERBS
from rmctl.controllers.fleet.status_index import Line, Lines
from rmctl.resources.records.messages import scoped
from rmctl.resources.registry import stored_kind

MOST_CAUSES = 12
NAMED = 3
"""Resources of a group that are linked by name."""
MOST_QUOTED = 300
"""Longer messages are not searched for."""
NUMBER = re.compile(r"\d+")
PLURALS = {"is": "are", "has": "have", "was": "were", "does": "do", "goes": "go", "its": "their"}
UNCHANGED = frozenset({"must", "may", "cannot", "did"})


class Member(NamedTuple):
    name: str
    href: str


class Cause(NamedTuple):
    """`title` says who and what; `detail` is the rest of the message. `href` leads to these resources."""

    title: str
    detail: str
    reason: str
    look: str
    since: float
    number: int
    members: tuple[Member, ...]
    href: str
    command: str
    """Explains the first of them."""
    key: str
    """Stays the same while resources with this cause come and go."""

    @property
    def more(self) -> int:
        return self.number - len(self.members)


def causes(lines: Lines, now: float) -> tuple[Cause, ...]:
    """Worst first."""
    groups: dict[tuple[str, str, str], list[Line]] = {}
    problems = lines.problems(now)
    blamed = {line.owner for line in problems if line.owner}
    for line in problems:
        if line.uid not in blamed:  # its jobs say more
            groups.setdefault(_key(line), []).append(line)
    ranked = sorted(groups.values(), key=lambda group: _rank(lines, group))
    return tuple(_cause(group, now) for group in ranked)


def _key(line: Line) -> tuple[str, str, str]:
    """Kind, reason, and the message without what differs between resources with the same problem."""
    return line.kind, line.reason, NUMBER.sub("#", line.message.replace(line.name, "").replace(line.node or "\0", ""))


def _rank(lines: Lines, group: Sequence[Line]) -> tuple[int, int, float]:
    """Services that are down, then what will not go on by itself, then the rest; large groups first."""
    first = group[0]
    owners = (lines.unsettled.get(line.owner or "") for line in group)
    if any(line.down for line in group) or any(owner is not None and owner.down for owner in owners):
        level = 0
    elif any(line.stalled for line in group):
        level = 1
    else:
        level = 2 if first.ready == "False" else 3
    return level, -len(group), _oldest(group)


def _oldest(group: Iterable[Line]) -> float:
    return min((line.since for line in group if line.since), default=0.0)


def _cause(group: Sequence[Line], now: float) -> Cause:
    first = min(group, key=lambda line: (line.project, line.name))
    clause, detail = _split(first.message)
    members = sorted(group, key=lambda line: (line.project, line.name))[:NAMED]
    clause = clause.rstrip(".") or f"is not ready ({first.reason})"
    joint = " " if clause.partition(" ")[0].rstrip(",") in VERBS else ": "
    who = first.name if first.kind == "job" else f"{first.kind}/{first.name}"
    if len(group) > 1:
        who, clause = f"{len(group):,} {stored_kind(first.kind).plural}", plural(clause)
    return Cause(
        f"{who}{joint}{clause}",
        detail,
        first.reason,
        first.look(now),
        _oldest(group),
        len(group),
        tuple(Member(line.name, _address(line)) for line in members),
        _rows(group) if len(group) > 1 else _address(first),
        scoped(shlex.join(["rmctl", "why", f"{first.kind}/{first.name}"]), first.project),
        hashlib.sha256(repr(_key(first)).encode()).hexdigest()[:12],
    )


def _split(message: str) -> tuple[str, str]:
    """At the first colon, or before the bracket that encloses it."""
    clause, colon, detail = message.partition(": ")
    before, bracket, inside = clause.rpartition(" (")
    if bracket and ")" not in inside:
        return before, f"({inside}{colon}{detail}"
    return clause, detail


def _rows(group: Sequence[Line]) -> str:
    """The address of the list of these resources."""
    first = group[0]
    query = {"state": first.reason}
    if len({line.message for line in group}) == 1 and '"' not in first.message and len(first.message) < MOST_QUOTED:
        query["q"] = f'why:"{first.message}"'
    return f"{HOME}/{stored_kind(first.kind).plural}?{urlencode(query)}"


def _address(line: Line) -> str:
    return address(line.kind, line.stored_name, line.project)


def plural(clause: str) -> str:
    """`waits for a place` as it reads behind several names; unchanged if it does not begin with a verb."""
    first, space, rest = clause.partition(" ")
    bare = first.rstrip(",")
    if bare not in VERBS:
        return clause
    many = PLURALS.get(bare) or (bare if bare in UNCHANGED else bare.removesuffix("s"))
    words = [PLURALS["its"] if word == "its" else word for word in rest.split(" ")]
    return f"{many}{first[len(bare) :]}{space}{' '.join(words)}"


def headline(found: Sequence[Cause]) -> str:
    """The worst by name, and the rest as a number."""
    more = sum(cause.number for cause in found[1:])
    if not more:
        return f"{found[0].title}."
    need = "needs" if more == 1 else "need"
    return f"{found[0].title}, and {more:,} more {'resource' if more == 1 else 'resources'} {need} attention."
