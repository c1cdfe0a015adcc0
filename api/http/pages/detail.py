"""The contents of the page of one resource: its state and the causes, conditions, effects, events, spec and status."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from rmctl.api.http.explain.visibility import for_limited_caller
from rmctl.api.http.explain.why import build_report
from rmctl.api.http.pages.parts.charts import WIDTH, Hour, Part, hour
from rmctl.api.http.pages.parts.devices import NodeDevice, list_devices
from rmctl.api.http.pages.parts.entries import Entry, Event, Named, Room, entry, events_of, rooms
from rmctl.api.http.pages.parts.funnel import Stage, funnel
from rmctl.api.http.pages.parts.output import Cleaner
from rmctl.api.http.pages.parts.trends import DAY, MONTH, Trend, read_trends
from rmctl.api.http.pages.render import HOME, address, log_address
from rmctl.api.http.presentation import show
from rmctl.api.http.presenters.base import Sources
from rmctl.api.http.presenters.job import exit_cells
from rmctl.api.http.presenters.report import Row, Section
from rmctl.api.http.resources.logs import select_tail
from rmctl.api.http.resources.records import effect_document
from rmctl.api.http.server_pause import pause_notice
from rmctl.api.http.services import Explanation
from rmctl.api.http.summary import condition, fixed_tiers, moment, ready
from rmctl.controllers.fleet.status_index import Line, Lines
from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.defaults import pool_of
from rmctl.resources.documents.differences import differences
from rmctl.resources.durations import format_age, format_duration
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import job_key, label_problem, shown
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.event import CHRONICLE
from rmctl.resources.records.messages import scoped, shortened
from rmctl.resources.registry import BY_NAME, stored_kind
from rmctl.resources.resource import Resource
from rmctl.resources.wire import to_wire
from rmctl.store import effects, events, nodes, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import generations

EVENTS = 50
EFFECTS = 20
MOST_OWNED = 100
CHANGES = 5
LAST_LINES = 12
LEAST_WIDTH = 2.0
MOST_VALUE = 300
UNITS_ASKED = {"requiredCapacity": "vCPU", "requiredMemoryMiB": "MiB", "requiredGpuCapacity": "GPU"}
STATUS_FACTS = {"phase": "Phase", "address": "Address", "zone": "Zone", "instanceType": "Machine", "pid": "Process"}
SHOWN_IN_FULL = ("Conditions", "Events", "Effects under way", "Room", "Exits", "Last output")
"""Sections of `why` that the page replaces by longer ones of its own."""
Stored = Resource[Any, Any]


class Cell(NamedTuple):
    """`href` is the address of the resource that the text names, or empty."""

    text: str
    href: str


class Evidence(NamedTuple):
    """A section of `why`: a table, or the output of a job."""

    title: str
    rows: tuple[tuple[Cell, ...], ...]
    printed: str


class Condition(NamedTuple):
    type: str
    status: str
    reason: str
    since: str
    message: str


class Effect(NamedTuple):
    kind: str
    state: str
    key: str
    target: str
    attempts: int
    took: str
    error: str


class Fact(NamedTuple):
    title: str
    text: str
    href: str = ""


class Attempt(NamedTuple):
    """One instance of a job: where it ran, for how long, how it ended, and when, as a part of the time shown."""

    number: int
    href: str
    node: str
    started: float
    took: str
    ended: str
    look: str
    bar: Part


class Change(NamedTuple):
    """A generation of the spec, and what it changed: (field, before, after)."""

    generation: int
    by: str
    at: float
    fields: tuple[tuple[str, str, str], ...]
    problem: str


class Detail(NamedTuple):
    """`of` is the kind; `document` is the resource as `rmctl get -o json` prints it.

    `output` are the last lines of a job, `changes` the last generations, the newest first.
    """

    name: str
    of: str
    plural: str
    command: str
    sentence: str
    since: float
    line: Entry
    owner: tuple[str, str]
    facts: tuple[Fact, ...]
    output: str
    attempts: tuple[Attempt, ...]
    changes: tuple[Change, ...]
    owned: tuple[Entry, ...]
    more_owned: int
    sections: tuple[Evidence, ...]
    steps: tuple[str, ...]
    conditions: tuple[Condition, ...]
    rooms: tuple[Room, ...]
    restarts: Hour | None
    effects: tuple[Effect, ...]
    events: tuple[Event, ...]
    document: Document
    funnel: tuple[Stage, ...]
    devices: tuple[NodeDevice, ...]
    trends: tuple[Trend, ...]


def detail(
    tx: Tx, lines: Lines, resource: Stored, explanation: Explanation | None, named: Sequence[Named] = ()
) -> Detail:
    document, project, pause = show(tx, resource), resource.project, pause_notice(tx)
    name = shown(resource.ref.kind, resource.key)
    tiers = fixed_tiers(map(to_wire, resources.list_all(tx, "pool")))
    reasons = build_report(tx, resource, Sources(explanation, list_pool=lambda pool: _list_pool(lines, pool)))
    if lines.limited_to is not None:
        reasons = for_limited_caller(reasons)
    owned = sorted(resources.children(tx, resource.uid), key=lambda child: (child.ref.kind, child.name))
    projects = _projects_of_jobs(lines, resource)
    elsewhere = (*SHOWN_IN_FULL, "Jobs") if owned else SHOWN_IN_FULL
    return Detail(
        name,
        resource.ref.kind,
        stored_kind(resource.ref.kind).plural,
        scoped(f"rmctl why {shlex.quote(name)}", project),
        reasons.sentence.removesuffix(pause).rstrip() if pause else reasons.sentence,
        _ready_since(document),
        entry(document, tx.now, tiers),
        _owner(tx, resource),
        _facts(document, named),
        _output(tx, resource),
        _attempts(tx, resource),
        _changes(tx, resource),
        tuple(entry(to_wire(child), tx.now) for child in owned[:MOST_OWNED]),
        max(0, len(owned) - MOST_OWNED),
        tuple(
            _evidence(section, project, projects)
            for section in reasons.sections
            if not section.title.startswith(elsewhere)
        ),
        reasons.steps,
        _conditions(document, tx.now),
        tuple(filter(None, rooms(tx, [document]))) if resource.ref.kind == "node" else (),
        _restarts(document, tx.now),
        _effects(tx, resource.uid),
        events_of(tx, events.list_for(tx, uid=resource.uid, limit=EVENTS, without=CHRONICLE)),
        document,
        funnel(explanation),
        list_devices(tx, resource.name) if resource.ref.kind == "node" else (),
        _trends(tx, resource.name) if isinstance(resource, Pool) else (),
    )


def _list_pool(lines: Lines, pool: str) -> tuple[Sequence[Row], Sequence[Row]]:
    """From the index, since `why` would read every node and job. Nodes that are not ready come first."""

    def rows(found: Iterable[Line]) -> tuple[tuple[str, ...], ...]:
        inside = (line for line in found if line.pool == pool)
        ordered = sorted(inside, key=lambda line: (line.ready == "True", line.project, line.stored_name))
        return tuple((f"{line.kind}/{line.name}", line.ready, line.reason, shortened(line.message)) for line in ordered)

    pending = rows(job for job in lines.unsettled.values() if job.kind == "job" and job.pending)
    return rows(lines.of("node")), pending


def _trends(tx: Tx, pool: str) -> tuple[Trend, ...]:
    return tuple(trend for period in (DAY, MONTH) for trend in read_trends(tx, period, pool).values())


def _ready_since(document: Document) -> float:
    """0 if it is not known for the present spec."""
    found = condition(document, "Ready")
    return (moment(found.get("lastTransitionTime")) or 0.0) if ready(document).reason == found.get("reason") else 0.0


def _facts(document: Document, named: Sequence[Named]) -> tuple[Fact, ...]:
    """What people look up most: where it is, what it asks for, and how it is labelled."""
    spec, status, metadata = document.get("spec") or {}, document.get("status") or {}, document["metadata"]
    pool = pool_of(document["kind"], spec)
    found = [
        Fact(kind.capitalize(), str(name), address(kind, str(name)))
        for kind, name in (("node", status.get("node") or spec.get("node")), ("pool", pool))
        if name and kind != document["kind"]
    ]
    found += [Fact(column.title, column.read(document)) for column in named]
    asked = spec.get("requirements")
    if isinstance(asked, dict):
        wanted = ((UNITS_ASKED[name], asked[name]) for name in UNITS_ASKED if asked.get(name))
        found.append(Fact("Asks for", ", ".join(f"{amount} {unit}" for unit, amount in wanted)))
    found += [Fact(title, str(status[name])) for name, title in STATUS_FACTS.items() if status.get(name)]
    found.append(Fact("Project", str(metadata.get("namespace") or "")))
    labels = sorted((metadata.get("labels") or {}).items())
    found.append(Fact("Labels", ", ".join(f"{key}={value}" for key, value in labels)))
    found.append(Fact("Generation", str(metadata["generation"])))
    return tuple(fact for fact in found if fact.text)


def _output(tx: Tx, resource: Stored) -> str:
    tail = select_tail(nodes.list_log_tails(tx, resource.uid), previous=False) if resource.ref.kind == "job" else None
    return "" if tail is None else "\n".join(Cleaner().clean(tail.text, last=True).splitlines()[-LAST_LINES:])


def _attempts(tx: Tx, resource: Stored) -> tuple[Attempt, ...]:
    """The newest first."""
    known = nodes.list_instances(tx, uid=resource.uid) if resource.ref.kind == "job" else ()
    begun = [(_started(one), one) for one in known if one.state != "prepared"]
    if not begun:
        return ()
    first = min(start for start, _ in begun)
    whole = max(tx.now - first, 1.0)
    page, mark, query = log_address(address("job", resource.name, resource.project)).partition("?")
    found: list[Attempt] = []
    for start, one in sorted(begun, key=lambda pair: pair[0], reverse=True):
        end = tx.now if one.alive else max(one.at, start)
        width = max((end - start) / whole * WIDTH, LEAST_WIDTH)
        drawn = Part("claimed", round(min((start - first) / whole * WIDTH, WIDTH - width), 1), round(width, 1))
        failed = not one.alive and (one.code != 0 or one.signal is not None)
        ended = one.state if one.alive else exit_cells(one)[-1]
        # A restart counts from 1 again, and a number leads to the log of the newest attempt that has it.
        reused = any(newer.number == one.attempt for newer in found)
        href = "" if reused else f"{page}?attempt={one.attempt}{'&' if mark else ''}{query}"
        look = "bad" if failed else "good"
        found.append(Attempt(one.attempt, href, one.node, start, format_duration(end - start), ended, look, drawn))
    return tuple(found)


def _started(instance: Instance) -> float:
    """Those that could not be started have no time of their own."""
    return instance.at - instance.ran_seconds if instance.started_at is None else instance.started_at


def _changes(tx: Tx, resource: Stored) -> tuple[Change, ...]:
    """What people have changed. The jobs of a bundle have no history of their own."""
    known = generations.of(tx, resource.uid)[: CHANGES + 1]
    found = []
    for generation, older in pairwise(known):
        fields = tuple(
            (one.field, _value(one.old), _value(one.new)) for one in differences(older.document, generation.document)
        )
        found.append(Change(generation.number, generation.written_by, generation.at or 0.0, fields, generation.problem))
    return tuple(found)


def _value(value: object) -> str:
    """Empty for an absent field."""
    if value is None:
        return ""
    text = value if isinstance(value, str) else canonical(value)
    return text if len(text) <= MOST_VALUE else f"{text[:MOST_VALUE]}…"


def _projects_of_jobs(lines: Lines, resource: Stored) -> Mapping[str, set[str]]:
    """`why` names the jobs of a node, drain or pool without their projects, which their links need."""
    found: dict[str, set[str]] = {}
    name, is_pool = resource.name, isinstance(resource, Pool)
    for job in () if resource.project else lines.of("job"):
        if (job.pending and job.pool == name) if is_pool else job.node == name:
            found.setdefault(f"job/{job.name}", set()).add(job.project)
    return found


def _evidence(section: Section, project: str, projects: Mapping[str, set[str]]) -> Evidence:
    if section.is_output:
        return Evidence(section.title, (), "\n".join(map(str, section.rows)))
    rows = ((row,) if isinstance(row, str) else row for row in section.rows)
    return Evidence(
        section.title, tuple(tuple(_cell(text, projects.get(text, {project})) for text in row) for row in rows), ""
    )


def _cell(text: str, projects: set[str]) -> Cell:
    """A name that several projects have leads to the list of them."""
    word, slash, name = text.partition("/")
    kind = BY_NAME.get(word)
    key = job_key(name) if word == "job" else None
    if kind is None or not slash or (key is None and label_problem(name)):
        return Cell(text, "")
    if len(projects) > 1:
        return Cell(text, f"{HOME}/{kind.plural}?q={name}")
    return Cell(text, address(word, key.wire if key else name, min(projects) if kind.namespaced else ""))


def _owner(tx: Tx, resource: Stored) -> tuple[str, str]:
    """Name and address; both empty without an owner."""
    found = resources.by_uid(tx, resource.owner) if resource.owner is not None else None
    if found is None:
        return "", ""
    return shown(found.ref.kind, found.key), address(found.ref.kind, found.name, found.project)


def _conditions(document: Document, now: float) -> tuple[Condition, ...]:
    found: Sequence[Document] = (document.get("status") or {}).get("conditions") or ()
    return tuple(
        Condition(row["type"], row["status"], row.get("reason", ""), _since(row, now), row.get("message", ""))
        for row in found
    )


def _restarts(document: Document, now: float) -> Hour | None:
    restarts = (document.get("status") or {}).get("restarts")
    if document["kind"] != "job" or not isinstance(restarts, dict):
        return None
    at = [found for text in restarts.get("at") or () if (found := moment(text)) is not None]
    return hour(at, now, int(restarts.get("ceiling") or 0))


def _since(condition: Document, now: float) -> str:
    at = moment(condition.get("lastTransitionTime"))
    return "-" if at is None else format_age(now - at)


def _effects(tx: Tx, uid: str) -> tuple[Effect, ...]:
    """Newest first."""
    found = []
    for record in effects.list_of(tx, uid)[::-1][:EFFECTS]:
        end, start = record.completed_at, record.started_at
        took = format_duration(round(end - start, 3)) if end is not None and start is not None else "-"
        error = str(effect_document(record).get("error", ""))
        found.append(Effect(record.kind, record.state, record.key, record.target or "-", record.attempts, took, error))
    return tuple(found)
