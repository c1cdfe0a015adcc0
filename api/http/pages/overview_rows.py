"""The overview's tables of bundles and nodes, which read only the rows that they show."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import reduce
from typing import NamedTuple

from rmctl.api.http.job_usage import JobUsage, read_machine_usage, read_usage_of
from rmctl.api.http.pages.lists import StatePage, page_by_state
from rmctl.api.http.pages.parts.entries import ResourceEntry, entries, read_resources
from rmctl.api.http.pages.parts.machine import JobUse, Meter, meters
from rmctl.api.http.pages.render import HOME, with_query
from rmctl.api.http.presenters.node import NodePresenter
from rmctl.controllers.fleet.status_index import StatusEntry, StatusSnapshot
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.messages import abridged
from rmctl.resources.records.resource_usage import Amounts
from rmctl.store import nodes
from rmctl.store.db.transaction import Tx

ROWS = 15
CURSORS = ("bundles", "nodes")
"""The query parameters that hold each table's position."""


class BundleRow(NamedTuple):
    name: str
    project: str
    entry: ResourceEntry
    look: str
    generation: int
    release: str
    """The progress of a rollout, or else the images."""
    running: int
    jobs: int
    used: JobUse


class NodeRow(NamedTuple):
    name: str
    entry: ResourceEntry
    look: str
    closed_reasons: Sequence[str]
    version: str
    jobs: int
    meters: tuple[Meter, ...]


class RowPage(NamedTuple):
    """`first` and `next` are pagination URLs, empty if there is no such page."""

    rows: Sequence[BundleRow | NodeRow] = ()
    total: int = 0
    first: str = ""
    next: str = ""


def bundle_rows(tx: Tx, lines: StatusSnapshot, query: Mapping[str, str]) -> RowPage:
    page = page_by_state(lines, "bundle", query.get("bundles", ""), ROWS, tx.now)
    stored = read_resources(tx, page.lines)
    jobs = {line.uid: lines.jobs_of(line) for line, _ in stored}
    usage = read_usage_of(tx, [job.uid for own in jobs.values() for job in own if job.reason != "NodeSilent"])
    rows = [
        BundleRow(
            line.name,
            line.project,
            entry,
            line.look(tx.now),
            bundle.generation,
            _release(bundle),
            sum(job.is_running for job in jobs[line.uid]),
            len(jobs[line.uid]),
            _total_use(jobs[line.uid], usage),
        )
        for (line, bundle), entry in zip(stored, entries(tx, [bundle for _, bundle in stored]), strict=True)
        if isinstance(bundle, Bundle)
    ]
    return _paged(rows, page, "bundles", query)


def _release(bundle: Bundle) -> str:
    if (rollout := bundle.status.rollout).is_active:
        return f"{rollout.updated} of {rollout.total} updated"
    images = (entry.image.partition("@")[0].rpartition("/")[2] for entry in bundle.spec.jobs if entry.image)
    return abridged(list(dict.fromkeys(images)), 2)


def _total_use(jobs: Sequence[StatusEntry], usage: Mapping[str, JobUsage]) -> JobUse:
    sampled = [usage[job.uid].used for job in jobs if job.uid in usage]
    return JobUse.of(reduce(Amounts.plus, sampled)) if sampled else JobUse()


def node_rows(tx: Tx, lines: StatusSnapshot, query: Mapping[str, str]) -> RowPage:
    page = page_by_state(lines, "node", query.get("nodes", ""), ROWS, tx.now)
    stored, names = read_resources(tx, page.lines), [line.name for line in page.lines]
    samples = read_machine_usage(tx, names)
    versions = {facts.node: facts.inventory.agent_version for facts in nodes.facts_of(tx, names)}
    rows = [
        NodeRow(
            line.name,
            entry,
            line.look(tx.now),
            NodePresenter(node, tx.now).closed_reasons() if line.ready == "True" else (),
            versions.get(node.name, ""),
            len(node.status.jobs),
            meters(node, samples.get(node.name)),
        )
        for (line, node), entry in zip(stored, entries(tx, [node for _, node in stored]), strict=True)
        if isinstance(node, Node)
    ]
    return _paged(rows, page, "nodes", query)


def _paged(rows: Sequence[BundleRow | NodeRow], page: StatePage, table: str, query: Mapping[str, str]) -> RowPage:
    def url(cursor: str) -> str:
        cursors = {name: query.get(name) for name in CURSORS} | {table: cursor}
        return f"{with_query(HOME, **cursors)}#{table}"

    return RowPage(rows, page.total, url("") if query.get(table) else "", url(page.next) if page.next else "")
