"""The overview's list of problems: one entry per incident, with its root cause and what that affects."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import NamedTuple
from urllib.parse import urlencode

from rmctl.api.http.explain.incidents import explained_by
from rmctl.api.http.pages.render import HOME, page_url
from rmctl.controllers.fleet.incident_text import PREDICATES, describe_effects, describe_roots
from rmctl.controllers.fleet.status_index import StatusSnapshot
from rmctl.resources.commands import command
from rmctl.resources.names import to_display_name
from rmctl.resources.records.problem import ProblemCondition
from rmctl.resources.registry import stored_kind
from rmctl.resources.status.incidents import Harm, Incident, State
from rmctl.store.cluster import roster
from rmctl.store.db.transaction import Tx

MAX_CAUSES = 12
MAX_NAMED_MEMBERS = 3
MAX_NAMED_EFFECTS = 6


class IncidentRoot(NamedTuple):
    name: str
    href: str
    message: str


class IncidentCard(NamedTuple):
    """An incident. Its roots are the members. `title` applies to each; `detail` is their shared message, if any."""

    title: str
    detail: str
    reason: str
    look: str
    since: float
    number: int
    members: tuple[IncidentRoot, ...]
    href: str
    command: str
    """The `rmctl why` command for the first member."""
    key: str
    """An ID that is stable as members join and leave the group."""
    impact: str
    """A sentence about what is down or degraded."""
    effects: tuple[IncidentRoot, ...]
    """The first of the affected resources. The message is their reason."""
    more_effects: int

    @property
    def more(self) -> int:
        return self.number - len(self.members)


def causes(lines: StatusSnapshot, now: float) -> tuple[IncidentCard, ...]:
    """Return the causes, most harmful first."""
    return tuple(_cause(incident, lines) for incident in lines.incidents(now))


def lost_servers(tx: Tx) -> tuple[IncidentCard, ...]:
    return tuple(map(_lost_server, roster.list_problems(tx)))


def _lost_server(problem: ProblemCondition) -> IncidentCard:
    name, detail = problem.ref.name, f"{problem.ref} {problem.message}"
    return IncidentCard(
        title=f"Server {name} is lost",
        detail=detail,
        reason=problem.reason,
        look="bad",
        since=problem.since,
        number=1,
        members=(IncidentRoot(name, HOME, detail),),
        href=HOME,
        command=command("why", problem.ref),
        key=problem.uid,
        impact="",
        effects=(),
        more_effects=0,
    )


def _cause(incident: Incident, lines: StatusSnapshot) -> IncidentCard:
    roots, first = incident.roots, incident.roots[0]
    kind, reason = first.ref.kind, first.health.reason
    is_listed = first.uid in lines.unsettled
    described = [(root, _detail(incident, root, lines)) for root in (roots if is_listed else roots[:MAX_NAMED_MEMBERS])]
    by_message = {message: root for root, message in reversed(described)}
    described.sort(key=lambda pair: by_message[pair[1]] is not pair[0])  # distinct messages first
    members = tuple(
        IncidentRoot(to_display_name(kind, root.ref.name), _address(explained_by(incident, root, lines)), message)
        for root, message in described[:MAX_NAMED_MEMBERS]
    )
    href = members[0].href
    if is_listed and len(roots) > 1:
        href = f"{HOME}/{stored_kind(kind).plural}?{urlencode({'state': reason})}"
    effects = sorted(incident.effects, key=lambda effect: effect.ref.kind == "job")[:MAX_NAMED_EFFECTS]
    return IncidentCard(
        describe_roots(incident),
        members[0].message if len(by_message) == 1 else "",
        reason,
        "unsure" if first.health.status == "Unknown" else "bad",
        incident.since,
        len(roots),
        members,
        href,
        command("why", explained_by(incident, first, lines).ref),
        hashlib.sha256(repr((kind, reason, kind == "job" and incident.harm == Harm.DOWN)).encode()).hexdigest()[:12],
        describe_effects(incident),
        tuple(IncidentRoot(str(effect.ref), _address(effect), effect.health.reason) for effect in effects),
        len(incident.effects) - len(effects),
    )


def _detail(incident: Incident, root: State, lines: StatusSnapshot) -> str:
    """Return the root's message, omitting any state that the title already names."""
    source = explained_by(incident, root, lines)
    entry = lines.unsettled[source.uid]
    if source is not root:
        return f"{source.ref} {entry.message}"
    return entry.cause if entry.reason in PREDICATES else entry.message


def _address(state: State) -> str:
    return page_url(*state.ref)


def headline(ranked: Sequence[IncidentCard]) -> str:
    """Name the most harmful cause and its impact, and count the roots of the others."""
    first, others = ranked[0], sum(cause.number for cause in ranked[1:])
    rest = f"{others:,} more {'resource needs' if others == 1 else 'resources need'} attention."
    if first.impact:
        return f"{first.title}. {first.impact} {rest}" if others else f"{first.title}. {first.impact}"
    return f"{first.title}, and {rest}" if others else f"{first.title}."
