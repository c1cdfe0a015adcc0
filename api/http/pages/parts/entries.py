"""The parts that pages share: a line for each resource, the room of nodes, and the latest events."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from rmctl.api.http.pages.parts.charts import Bar, Claimed, bar
from rmctl.api.http.pages.render import address
from rmctl.api.http.presentation import add_agent_facts
from rmctl.api.http.resources.records import event_document
from rmctl.api.http.summary import NO_TIERS, Tiers, moment, summarize
from rmctl.controllers.fleet.status_index import Line, line_of
from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.durations import format_age
from rmctl.resources.names import shown
from rmctl.resources.records import progress
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.messages import shortened
from rmctl.store import listing, nodes, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.events import EventRecord

MOST_JOBS = 8
"""Shown in the line of a node."""
UNITS = {"memory": " MiB"}


class Entry(NamedTuple):
    """One line of `rmctl get resources`, and the address of the resource's page."""

    name: str
    ready: str
    reason: str
    age: str
    where: str
    detail: str
    href: str

    @property
    def is_problem(self) -> bool:
        return progress.is_problem(self.name.partition("/")[0], self.ready, self.reason)

    @property
    def look(self) -> str:
        """The style of the Ready condition: work under way is not ready, and no problem."""
        if self.ready == "True":
            return "good"
        return ("unsure" if self.ready == "Unknown" else "bad") if self.is_problem else "idle"


class Row(NamedTuple):
    """One line of a list: `entry` has the words of `rmctl get`, `line` what the list is sorted by."""

    entry: Entry
    line: Line
    look: str
    columns: tuple[str, ...] = ()
    """The fields that the author of a kind has named."""


class Named(NamedTuple):
    """A field of a resource that is a column of its lists; `path` leads to it, from `spec` or `status`."""

    title: str
    path: tuple[str, ...]

    def read(self, document: Document) -> str:
        """Empty if the field is absent."""
        value: Any = document
        for step in self.path:
            value = value.get(step) if isinstance(value, dict) else None
        return "" if value is None else value if isinstance(value, str) else canonical(value)


class Held(NamedTuple):
    """A job on a node, the vcpu that it claims there, and the address of its page."""

    job: str
    vcpu: str
    href: str


class Room(NamedTuple):
    """The claimed vcpu of a node as a chart and in numbers; `others` describes its other resources."""

    node: str
    bar: Bar
    claimed: str
    free: str
    total: str
    others: str
    href: str
    jobs: tuple[Held, ...] = ()
    more: int = 0


class Event(NamedTuple):
    ago: str
    severity: str
    type: str
    subject: str
    message: str
    href: str
    at: float


def entry(document: Document, now: float, tiers: Tiers = NO_TIERS) -> Entry:
    summary = summarize(document, now=now, tiers=tiers)
    metadata = document["metadata"]
    created = moment(metadata.get("creationTimestamp"))
    age = format_age(now - created) if created is not None else "-"
    name = shown(document["kind"], metadata.get("key") or metadata["name"])
    href = address(document["kind"], metadata["name"], metadata.get("namespace", ""))
    return Entry(name, summary.ready, summary.reason, age, summary.where, summary.detail, href)


def read_documents(tx: Tx, lines: Iterable[Line]) -> list[tuple[Line, Document]]:
    """The resources of these lines in wire form and in this order, without those that are gone."""
    wanted = list(lines)
    rows = {row.uid: row for row in listing.rows_of(tx, [line.uid for line in wanted])}
    return [(line_of(rows[line.uid]), _document(tx, rows[line.uid])) for line in wanted if line.uid in rows]


def _document(tx: Tx, row: Any) -> Document:
    return add_agent_facts(json.loads(listing.text_of(row)), nodes.facts(tx, row.name) if row.kind == "node" else None)


def read_rows(tx: Tx, lines: Iterable[Line], tiers: Tiers = NO_TIERS, named: Sequence[Named] = ()) -> tuple[Row, ...]:
    return tuple(
        Row(entry(document, tx.now, tiers), line, line.look(tx.now), tuple(one.read(document) for one in named))
        for line, document in read_documents(tx, lines)
    )


def rooms(tx: Tx, shown_nodes: Sequence[Document]) -> list[Room | None]:
    """As `room`, with the jobs on each node."""
    only = str(shown_nodes[0]["metadata"]["name"]) if len(shown_nodes) == 1 else None
    held: dict[str, list[Allocation]] = {}
    for allocation in ledger.list_allocations(tx, node=only) if shown_nodes else ():
        held.setdefault(allocation.node, []).append(allocation)
    return [room(node, held.get(str(node["metadata"]["name"]), ())) for node in shown_nodes]


def room(node: Document, held: Sequence[Allocation] = ()) -> Room | None:
    """None for a node that has not reported its capacity."""
    capacity = (node.get("status") or {}).get("capacity") or {}
    if "vcpu" not in capacity:
        return None
    name = node["metadata"]["name"]
    total, cap, claimed = (float(capacity["vcpu"].get(key, 0)) for key in ("total", "cap", "reserved"))
    others = [
        f"{amount.get('reserved', 0):g} of {amount.get('cap', 0):g}{UNITS.get(resource, '')} {resource}"
        for resource, amount in sorted(capacity.items())
        if resource != "vcpu"
    ]
    jobs = [_held(claim) for claim in sorted(held, key=lambda claim: (claim.owner.project, claim.owner.name))]
    claims = [Claimed(float(job.vcpu), f"{job.job}: {job.vcpu} vcpu") for job in jobs]
    drawn = bar(total, cap, claimed, f"{name}: {claimed:g} of {cap:g} vcpu claimed", claims)
    free = f"{max(0.0, cap - claimed):g}"
    numbers = (f"{claimed:g}", free, f"{cap:g}", ", ".join(others), address("node", name))
    return Room(name, drawn, *numbers, tuple(jobs[:MOST_JOBS]), max(0, len(jobs) - MOST_JOBS))


def _held(allocation: Allocation) -> Held:
    owner = allocation.owner
    name = shown(owner.kind, owner.name).partition("/")[2]
    return Held(name, f"{allocation.capacity_milli / 1000:g}", address(owner.kind, owner.name, owner.project))


def events_of(tx: Tx, records: Sequence[EventRecord]) -> tuple[Event, ...]:
    """Events as pages show them, in the same order."""
    found = []
    known = resources.keys_of(tx, (record.ref for record in records))
    for record in records:
        event = event_document(record, known.get(record.ref))
        times = f" (×{event['count']})" if event["count"] > 1 else ""
        href = address(event["kind"], event["name"], event["project"])
        ago = format_age(tx.now - record.last_at)
        message = f"{shortened(event['message'])}{times}"
        found.append(Event(ago, event["severity"], event["type"], event["for"], message, href, record.last_at))
    return tuple(found)
