"""Groups problems by their root cause, and ranks them by harm.

A controller names the resource that makes its own unready in the `cause` of the Ready condition. `find_incidents`
follows these references for the overview, `get resources --problems`, `why` and alerts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, Any, NamedTuple

from rmctl.resources.names import BUILT_IN_KINDS, Ref
from rmctl.resources.status.health import SERVER_ERRORS, ResourceHealth, health_of, is_outdated

if TYPE_CHECKING:
    from rmctl.resources.resource import ManagedResource

HALTED = "RolloutFailed"


class Link(NamedTuple):
    """A condition's `cause`. `reason` is set if the cause has no status that says what is wrong with it."""

    ref: Ref
    reason: str = ""


class State(NamedTuple):
    """A resource's verdict and its cause. `since` is in Unix seconds, or 0 if it is unknown."""

    ref: Ref
    health: ResourceHealth
    since: float = 0.0
    is_problem: bool = True
    """False while the resource is only waiting or changing. It is then listed only as the effect of a problem."""
    cause: Link | None = None
    available: str = ""
    """The status of the Available condition, if the resource has one."""
    uid: str = ""
    """Empty for a root that is known only from a reference, such as a missing secret."""
    owner: str | None = None
    has_running_jobs: bool = False
    """True for a bundle that is unavailable although some of its jobs are running."""
    filling: str = ""
    """The action that is filling a volume, such as `restore`."""
    key: str = ""
    """A custom resource's name as its user wrote it, if that is not the stored name."""

    @property
    def is_down(self) -> bool:
        """True if the resource should be serving clients, and is not known to serve any."""
        if self.available:
            return self.available != "True"
        is_failing = self.health.status == "False" and self.is_problem and not self.health.is_warning
        return self.ref.kind == "route" and (is_failing or self.health.reason == SERVER_ERRORS)


class Harm(IntEnum):
    DOWN = 0
    STALLED = 1
    DEGRADED = 2
    UNKNOWN = 3


class Incident(NamedTuple):
    """Resources of one kind that are unwell for the same reason of their own, and the resources that they affect."""

    roots: tuple[State, ...]
    effects: tuple[State, ...]
    """Those that are down come first."""
    root_of: Mapping[Ref, State]
    """The root of every root and effect."""

    @property
    def harm(self) -> Harm:
        return _harm((*self.roots, *self.effects))

    @property
    def since(self) -> float:
        return min((root.since for root in self.roots if root.since), default=0.0)

    def only(self, root: State) -> Incident:
        """Return the part of the incident that one root has caused."""
        root_of = {ref: each for ref, each in self.root_of.items() if each.ref == root.ref}
        return Incident((root,), tuple(effect for effect in self.effects if effect.ref in root_of), root_of)


def state_of(resource: ManagedResource[Any, Any], now: float) -> State:
    health, by_type = health_of(resource), {each.type: each for each in resource.status.conditions}
    ready, available = by_type.get("Ready"), by_type.get("Available")
    if health.is_warning:
        ready = by_type.get(health.reason, ready)
    is_current = ready is not None and not is_outdated(resource)
    since = resource.deletion_timestamp or (ready.last_transition_time if ready is not None and is_current else 0.0)
    cause = ready.cause if ready is not None and is_current else None
    return State(
        resource.ref,
        health,
        since,
        health.needs_attention(now - since if since else 0.0),
        None if cause is None else Link(cause.ref, cause.reason or ""),
        "" if available is None else available.status,
        resource.uid,
        resource.owner,
        key="" if resource.key == resource.name else resource.key,
    )


def find_incidents(states: Iterable[State], projects: Collection[str] | None = None) -> tuple[Incident, ...]:
    """Return the incidents, most harmful first. Every problem is a root or an effect of exactly one.

    A root is the last problem on a chain of causes. A reference to a healthy or unknown resource ends the chain.

    With `projects`, only their resources are listed, and the roots that affect them. A chain may lead through another
    project, but never ends there. A fleet-wide root loses its message, which can mention any project.
    """
    unwell = {
        state.ref: state for state in states if state.health.status != "True" and (state.is_problem or state.cause)
    }
    roots = _find_roots(unwell, _next_links(unwell), projects)
    members: dict[Ref, list[State]] = defaultdict(list)
    for ref, state in unwell.items():
        if (root := roots[ref]) is not None and (projects is None or ref.project in projects):
            members[root.ref].append(state)
    groups: dict[tuple[str, str, bool], dict[State, list[State]]] = defaultdict(dict)
    for ref, affected in sorted(members.items(), key=lambda item: _order(item[0])):
        root = _as_listed(roots[affected[0].ref], affected, projects)
        # Jobs fail independently, so those of a bundle that is down are not mixed with those of one that is serving.
        is_outage = ref.kind == "job" and _harm(affected) == Harm.DOWN
        groups[ref.kind, root.health.reason, is_outage][root] = [state for state in affected if state.ref != ref]
    return tuple(sorted(map(_incident, groups.values()), key=_rank))


def _next_links(unwell: Mapping[Ref, State]) -> dict[Ref, State]:
    """Return each resource's cause. Without a reference, a halted rollout explains its jobs, and a child its owner."""
    by_uid = {state.uid: state for state in unwell.values()}
    links: dict[Ref, State] = {}
    children: dict[Ref, list[State]] = defaultdict(list)
    for ref, state in unwell.items():
        owner = by_uid.get(state.owner) if state.owner else None
        if owner is not None and state.is_problem and not (state.cause and state.cause.ref == owner.ref):
            children[owner.ref].append(state)
        if state.cause is not None and (cause := _resolve(state.cause, unwell)) is not None:
            links[ref] = cause
        elif owner is not None and owner.health.reason == HALTED:
            links[ref] = owner
    for ref, owned in children.items():
        if ref not in links and not _explains_itself(unwell[ref]):
            links[ref] = min(owned, key=lambda child: child.ref)
    return links


def _explains_itself(owner: State) -> bool:
    """A custom resource that a child has stalled names that child as its cause."""
    if any(kind.name == owner.ref.kind for kind in BUILT_IN_KINDS):
        return owner.health.reason == HALTED
    return owner.health.stalled


def _resolve(link: Link, unwell: Mapping[Ref, State]) -> State | None:
    state = unwell.get(link.ref)
    if link.reason and (state is None or not state.is_problem):
        return State(link.ref, ResourceHealth(link.ref.kind, "False", link.reason))
    return state


def _find_roots(
    unwell: Mapping[Ref, State], links: Mapping[Ref, State], projects: Collection[str] | None
) -> dict[Ref, State | None]:
    """Return each resource's root, or None if its chain has no problem. Each link is followed once."""

    def may_be_root(state: State) -> bool:
        return state.is_problem and (projects is None or not state.ref.project or state.ref.project in projects)

    roots: dict[Ref, State | None] = {}
    for first in unwell.values():
        chain: dict[Ref, State] = {}
        state: State | None = first
        while state is not None and state.ref not in roots and state.ref not in chain:
            chain[state.ref] = state
            state = links.get(state.ref)
        if state is not None and state.ref in chain:
            cycle = list(chain.values())[list(chain).index(state.ref) :]
            chosen = min(filter(may_be_root, cycle), key=_place_in_cycle, default=None)
            for member in cycle:
                roots[member.ref] = chosen
                del chain[member.ref]
        root = None if state is None else roots[state.ref]
        for ref, member in reversed(chain.items()):
            if root is None and may_be_root(member):
                root = member
            roots[ref] = root
    return roots


def _place_in_cycle(state: State) -> tuple[bool, bool, Ref]:
    return state.health.reason != HALTED, state.owner is None, state.ref


def _as_listed(root: State | None, affected: Sequence[State], projects: Collection[str] | None) -> State:
    assert root is not None
    if not root.uid:
        root = root._replace(since=min((state.since for state in affected if state.since), default=0.0))
    if projects is not None and not root.ref.project:
        root = root._replace(health=root.health._replace(message=""), cause=None)
    return root


def _incident(group: Mapping[State, Sequence[State]]) -> Incident:
    effects = sorted(
        (state for affected in group.values() for state in affected),
        key=lambda state: (not state.is_down, state.ref.kind, _order(state.ref)),
    )
    root_of = {state.ref: root for root, affected in group.items() for state in (root, *affected)}
    return Incident(tuple(group), tuple(effects), root_of)


def _order(ref: Ref) -> tuple[str, str]:
    return ref.project, str(ref)


def _harm(states: Sequence[State]) -> Harm:
    if any(state.is_down for state in states):
        return Harm.DOWN
    if any(state.health.stalled for state in states):
        return Harm.STALLED
    return Harm.DEGRADED if any(state.health.status == "False" for state in states) else Harm.UNKNOWN


def _rank(incident: Incident) -> tuple[Harm, bool, int, int, float, Ref]:
    """Within one level of harm, a route's outage comes first, then the larger incident, then the oldest."""
    down = [state.ref.kind for state in (*incident.roots, *incident.effects) if state.is_down]
    return incident.harm, "route" not in down, -len(down), -len(incident.root_of), incident.since, incident.roots[0].ref
