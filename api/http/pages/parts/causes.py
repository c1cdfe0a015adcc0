"""Groups the overview's problems by kind and reason, so that jobs with the same cause share one entry."""

from __future__ import annotations

import hashlib
import shlex
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple
from urllib.parse import urlencode

from rmctl.api.http.pages.render import HOME, page_url
from rmctl.controllers.fleet.status_index import StatusEntry, StatusSnapshot
from rmctl.resources.commands import command
from rmctl.resources.registry import BUILT_IN, stored_kind

MAX_CAUSES = 12
MAX_NAMED_MEMBERS = 3
PREDICATES = {
    "NoFit": ("is waiting for a node", "are waiting for a node"),
    "CrashLooping": ("keeps crashing", "keep crashing"),
    "Recovering": ("is restarting", "are restarting"),
    "Exited": ("has exited", "have exited"),
    "RolloutFailed": ("has a halted rollout", "have halted rollouts"),
    "Unheard": ("has not reconnected", "have not reconnected"),
    "Dropped": ("has failed", "have failed"),
    "NodeSilent": ("is on {node}, which is not responding", "are on {node}, which is not responding"),
    "Silent": ("is not responding", "are not responding"),
    "Lost": ("is lost", "are lost"),
    "NoNodes": ("has no nodes", "have no nodes"),
    "Waiting": ("is waiting", "are waiting"),
    "Deleting": ("is being deleted", "are being deleted"),
    "-": ("has not been reconciled", "have not been reconciled"),
}
"""The singular and plural predicate for each Ready reason of the built-in kinds."""
NOT_READY = ("is not ready", "are not ready")
CAUSED_BY_NODE = frozenset({"NodeSilent"})


class Key(NamedTuple):
    """The grouping key. `node` is set only if the node is the cause."""

    kind: str
    reason: str
    node: str


class Member(NamedTuple):
    name: str
    href: str
    message: str


class Cause(NamedTuple):
    """A group of problems. `title` applies to every member; `detail` is their shared message, if they have one."""

    title: str
    detail: str
    reason: str
    look: str
    since: float
    number: int
    members: tuple[Member, ...]
    href: str
    command: str
    """The `rmctl why` command for the first member."""
    key: str
    """An ID that is stable as members join and leave the group."""

    @property
    def more(self) -> int:
        return self.number - len(self.members)


def causes(lines: StatusSnapshot, now: float) -> tuple[Cause, ...]:
    """Return the causes, most severe first.

    An owner is omitted if its child has a problem, which is more specific, unless its rollout has halted.
    """
    problems = lines.problems(now)
    owners = {line.owner for line in problems}
    groups = defaultdict(list)
    for line in sorted(problems, key=lambda line: (line.project, line.name)):
        if line.uid not in owners or line.reason == "RolloutFailed":
            groups[Key(line.kind, line.reason, line.node if line.reason in CAUSED_BY_NODE else "")].append(line)
    return tuple(_cause(key, groups[key], now) for key in sorted(groups, key=lambda key: _rank(lines, groups[key])))


def _rank(lines: StatusSnapshot, group: Sequence[StatusEntry]) -> tuple[int, int, float]:
    """Sort key: halted rollouts, outages, stalled resources, then the rest; larger groups first within each level."""
    owners = (lines.unsettled.get(line.owner or "") for line in group)
    if group[0].reason == "RolloutFailed":
        level = -1
    elif any(line is not None and line.down for line in (*group, *owners)):
        level = 0
    elif any(line.stalled for line in group):
        level = 1
    else:
        level = 2 if group[0].ready == "False" else 3
    return level, -len(group), _oldest(group)


def _oldest(group: Iterable[StatusEntry]) -> float:
    return min((line.since for line in group if line.since), default=0.0)


def _cause(key: Key, group: Sequence[StatusEntry], now: float) -> Cause:
    first, plural = group[0], stored_kind(key.kind).plural
    by_message = {_detail(line): line for line in reversed(group)}
    named = sorted(group, key=lambda line: by_message[_detail(line)] is not line)  # distinct messages first
    singular_predicate, plural_predicate = PREDICATES.get(key.reason, NOT_READY) if key.kind in BUILT_IN else NOT_READY
    if len(group) == 1:
        subject = first.name if key.kind == "job" else f"{key.kind}/{first.name}"
        predicate, href = singular_predicate, _address(first)
    else:
        query = {"state": key.reason} | ({"q": f"node:{key.node}"} if key.node else {})
        subject, predicate, href = f"{len(group):,} {plural}", plural_predicate, f"{HOME}/{plural}?{urlencode(query)}"
    return Cause(
        f"{subject} {predicate.format(node=key.node or 'a node')}",
        _detail(first) if len(by_message) == 1 else "",
        key.reason,
        first.look(now),
        _oldest(group),
        len(group),
        tuple(Member(line.name, _address(line), _detail(line)) for line in named[:MAX_NAMED_MEMBERS]),
        href,
        command("why", shlex.quote(f"{key.kind}/{first.name}"), project=first.project),
        hashlib.sha256(repr(key).encode()).hexdigest()[:12],
    )


def _detail(line: StatusEntry) -> str:
    """Return the member's message, omitting any state that the title already names."""
    return line.cause if line.reason in PREDICATES else line.message


def _address(line: StatusEntry) -> str:
    return page_url(line.kind, line.stored_name, line.project)


def headline(ranked: Sequence[Cause]) -> str:
    """Name the most severe cause, and count the remaining affected resources."""
    others = sum(cause.number for cause in ranked[1:])
    if not others:
        return f"{ranked[0].title}."
    return f"{ranked[0].title}, and {others:,} more {'resource needs' if others == 1 else 'resources need'} attention."
