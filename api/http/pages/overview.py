"""The contents of the overview: whether all is well, the causes of what is not, and the size of the fleet."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from rmctl.api.http.explain.visibility import permitted_step
from rmctl.api.http.notices import RESUME, pause_notice
from rmctl.api.http.pages.parts.causes import MAX_CAUSES, Cause, causes, headline
from rmctl.api.http.pages.parts.entries import Entry, Event, Room, entries, events_of, read_resources, rooms
from rmctl.api.http.pages.parts.trends import DAY_BY_HOURS, Trend, read_trends
from rmctl.api.http.pages.render import HOME, format_vcpu
from rmctl.api.http.summary import counted
from rmctl.controllers.fleet.status_index import Line, Lines
from rmctl.resources.kind import Kind
from rmctl.resources.records import progress
from rmctl.resources.registry import BUILT_IN, all_kinds, stored_kind
from rmctl.store import events
from rmctl.store.capacity import fleet_rooms
from rmctl.store.capacity.fleet_rooms import Rooms
from rmctl.store.db.transaction import Tx

MOST_LINES = 1000
MOST_NODES = 200
EVENTS = 8
AMONG = 1000
"""Events that are searched for those that people or failures caused."""
OPENED = "issued a token for the web pages"
NAMED = 3
"""Corrupt rows that are listed by name."""
RESERVATION_ORDER = 40
"""Before bundles, as in `rmctl get resources`."""


class Figure(NamedTuple):
    """A number with its name, what it is of, and the list that it counts."""

    title: str
    number: str
    note: str
    href: str


class PoolRoom(NamedTuple):
    name: str
    nodes: int
    percent: int
    claimed: str
    free: str
    trend: Trend | None


class KindCount(NamedTuple):
    plural: str
    number: int
    problems: int
    is_built_in: bool = True


class Kinds(NamedTuple):
    sentence: str
    kinds: tuple[KindCount, ...]


class Overview(NamedTuple):
    """`step` is the command to try next; `pause` says that the server is paused, or is empty."""

    sentence: str
    lead: str
    pause: str
    step: str
    causes: tuple[Cause, ...]
    more_causes: int
    figures: tuple[Figure, ...]
    pools: tuple[PoolRoom, ...]
    kinds: tuple[KindCount, ...]
    events: tuple[Event, ...]
    revision: int


class Resources(NamedTuple):
    """The resources of one project and of no project, in the order of `rmctl get resources`."""

    project: str
    projects: tuple[str, ...]
    entries: tuple[Entry, ...]
    more: int
    rooms: tuple[Room, ...]


def overview(tx: Tx, lines: Lines) -> Overview:
    """Of all projects that the reader may see."""
    found, pause = causes(lines, tx.now), pause_notice(tx)
    sentence, lead, step = _first_line(lines, found)
    step = RESUME if pause else step
    pools = fleet_rooms.of_pools(tx)
    figures = _figures(lines, pools, fleet_rooms.prices(tx))
    return Overview(
        sentence,
        lead,
        pause,
        step if lines.limited_to is None else permitted_step(step),
        found[:MAX_CAUSES],
        max(0, len(found) - MAX_CAUSES),
        figures if lines.limited_to is None else figures[:1],  # only the first is not about the fleet
        _pool_rooms(lines, pools, read_trends(tx, DAY_BY_HOURS)),
        _count_kinds(lines, map(stored_kind, lines.by_kind), tx.now),
        _what_happened(tx, lines.limited_to),
        lines.revision,
    )


def _what_happened(tx: Tx, projects: frozenset[str] | None) -> tuple[Event, ...]:
    """Without the visits of these pages."""
    if projects is None:
        found = [event for event in events.latest(tx, 3 * EVENTS, AMONG) if event.payload.get("verb") != OPENED]
    else:
        found = [event for event in events.latest(tx, AMONG, AMONG) if event.ref.project in projects]
    return events_of(tx, found[:EVENTS])


def _first_line(lines: Lines, found: Sequence[Cause]) -> tuple[str, str, str]:
    """The sentence, what else there is to say, and the command to try next."""
    if lines.corrupt:
        names = ", ".join(map(str, list(lines.corrupt.values())[:NAMED]))
        return f"{counted(len(lines.corrupt), 'row is', 'rows are')} not as written: {names}.", "", "rmctl doctor"
    if not len(lines):
        return "There are no resources yet.", "", "rmctl apply -f FILE"
    concerned = sum(cause.number for cause in found)
    if found:
        rest = len(lines) - concerned
        lead = f"The other {rest:,} {'resource is' if rest == 1 else 'resources are'} as asked." if rest > 0 else ""
        return headline(found), lead, found[0].command
    running, nodes = sum(line.reason == "Running" for line in lines.of("job")), len(lines.of("node"))
    jobs = f"{running:,} {'job runs' if running == 1 else 'jobs run'}" if running else "no job runs"
    where = f" on {nodes:,} {'node' if nodes == 1 else 'nodes'}" if running and lines.limited_to is None else ""
    changing = lines.changing()
    lead = f"{counted(changing, 'resource is', 'resources are')} being changed." if changing else ""
    return f"All is well: {jobs}{where}.", lead, ""


def _figures(lines: Lines, pools: Rooms, prices: Mapping[str, float | None]) -> tuple[Figure, ...]:
    jobs, nodes = lines.of("job"), lines.of("node")
    running = sum(line.reason == "Running" for line in jobs)
    wanted = sum(line.reason not in ("Dormant", "Completed") for line in jobs)
    connected = sum(line.ready == "True" for line in nodes)
    capacity, claimed = (sum(room["vcpu"][part] for room in pools.values() if "vcpu" in room) for part in (0, 1))
    moving = sum(not line.is_finished for line in lines.of("migration"))
    drains = sum(not line.is_finished for line in lines.of("drain"))
    found = [
        Figure("Jobs running", f"{running:,}", f"of {wanted:,} wanted", f"{HOME}/jobs?state=Running"),
        Figure("Nodes connected", f"{connected:,}", f"of {len(nodes):,}", f"{HOME}/fleet"),
        Figure(
            "vCPU claimed",
            _percent(claimed, capacity),
            f"{format_vcpu(claimed)} of {format_vcpu(capacity)}",
            f"{HOME}/fleet",
        ),
        Figure("Moving now", f"{moving:,}", counted(drains, "node draining", "nodes draining"), f"{HOME}/moves"),
    ]
    if prices:
        spent = sum(price or 0.0 for price in prices.values())
        machines = counted(len(prices), "machine", "machines")
        found.append(Figure("Cost", f"{spent:,.2f}", f"per hour, {machines}", f"{HOME}/cost"))
    return tuple(found)


def _percent(part: int, whole: int) -> str:
    return f"{part * 100 // whole}%" if whole else "–"


def _pool_rooms(lines: Lines, pools: Rooms, trends: Mapping[str, Trend]) -> tuple[PoolRoom, ...]:
    nodes: dict[str, int] = {}
    for node in lines.of("node"):
        nodes[node.pool] = nodes.get(node.pool, 0) + 1
    found = []
    for pool in sorted(line.stored_name for line in lines.of("pool")):
        room = pools.get(pool, {}).get("vcpu", fleet_rooms.Room())
        percent = room.claimed * 100 // room.capacity if room.capacity else 0
        found.append(
            PoolRoom(
                pool, nodes.get(pool, 0), percent, format_vcpu(room.claimed), format_vcpu(room.free), trends.get(pool)
            )
        )
    return tuple(found)


def _count_kinds(lines: Lines, found: Iterable[Kind], now: float) -> tuple[KindCount, ...]:
    problems: dict[str, int] = {}
    for line in lines.problems(now):
        problems[line.kind] = problems.get(line.kind, 0) + 1
    return tuple(
        KindCount(kind.plural, len(lines.of(kind.name)), problems.get(kind.name, 0), kind.name in BUILT_IN)
        for kind in sorted(found, key=_place)
    )


def kinds(lines: Lines, now: float) -> Kinds:
    """Every kind, also those without a resource."""
    known = {kind.name: kind for kind in (*all_kinds(), *map(stored_kind, lines.by_kind))}
    found = _count_kinds(lines, (kind for kind in known.values() if kind.namespaced or lines.limited_to is None), now)
    used = sum(one.number > 0 for one in found)
    return Kinds(f"{counted(len(lines), 'resource', 'resources')} of {counted(used, 'kind', 'kinds')}.", found)


def resources(tx: Tx, lines: Lines, project: str, *, problems: bool, everything: bool) -> Resources:
    """The list that programs get with the overview."""
    kinds = sorted(map(stored_kind, lines.by_kind), key=_place)
    listed: list[Line] = []
    for kind in kinds:
        inside = (line for line in lines.of(kind.name) if everything or not line.is_finished)
        chosen = (line for line in inside if not kind.namespaced or line.project == project)
        listed += sorted(chosen, key=lambda line: line.stored_name)
    if problems:
        listed = [line for line in listed if progress.is_problem(line.kind, line.ready, line.reason)]
    stored = [resource for _, resource in read_resources(tx, listed[:MOST_LINES])]
    return Resources(
        project,
        lines.projects,
        entries(tx, stored),
        max(0, len(listed) - MOST_LINES),
        rooms(tx, stored)[:MOST_NODES],
    )


def _place(kind: Kind) -> tuple[int, str]:
    return (RESERVATION_ORDER if kind.name == "reservation" else kind.order, kind.name)
