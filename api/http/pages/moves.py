"""The contents of the page of moves: drains with their jobs, interruptions, and each migration with its phases."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from rmctl.api.http.pages.parts.charts import Bar, Span, Timeline, bar, timeline
from rmctl.api.http.pages.parts.entries import Entry, entry, read_documents
from rmctl.api.http.pages.render import address
from rmctl.api.http.server_pause import pause_notice
from rmctl.api.http.summary import condition, counted, moment
from rmctl.controllers.fleet.status_index import Line, Lines
from rmctl.controllers.move_rules import is_past_return
from rmctl.resources.canonical_json import Document
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.job import MOVE_ENDS
from rmctl.resources.names import job_key
from rmctl.store.db.transaction import Tx

MOST_MOVES = 100
MOST_JOBS = 50
"""Shown of a drain."""
STATES = ("stuck", "migrating", "terminated", "moved", "migrated")
"""Of the jobs of a drain, in the order of the page."""


class Moving(NamedTuple):
    """A migration: its job, its nodes, and its phases as a chart and in words."""

    name: str
    href: str
    job: str
    job_href: str
    source: str
    target: str
    strategy: str
    phase: str
    took: str
    note: str
    drawn: Timeline | None


class Leaving(NamedTuple):
    """A job of a drained node."""

    job: str
    href: str
    state: str
    reason: str


class Drained(NamedTuple):
    """A drain that has not ended well yet. `line` is its line in `rmctl get`; `more` counts the jobs left out."""

    line: Entry
    reason: str
    moved: Bar
    jobs: tuple[Leaving, ...]
    more: int


class Moves(NamedTuple):
    """`step` is the command to try next, or empty. `over` has the latest migrations, drains and interruptions."""

    sentence: str
    pause: str
    step: str
    drains: tuple[Drained, ...]
    interruptions: tuple[Entry, ...]
    moving: tuple[Moving, ...]
    ended: tuple[Moving, ...]
    over: tuple[Entry, ...]
    more: int


def moves(tx: Tx, lines: Lines) -> Moves:
    """Of all projects. Reads only the moves that it shows."""
    drains, notices, migrations = (_open(lines, kind) for kind in ("drain", "interruption", "migration"))
    open_drains = [_drained(drain, tx.now) for drain in _documents(tx, drains)]
    interruptions = [entry(notice, tx.now) for notice in _documents(tx, notices)]
    sentence, step = _first_line(open_drains, len(notices), len(migrations))
    over = [*_over(lines, "drain"), *_over(lines, "interruption")]
    return Moves(
        sentence,
        pause_notice(tx),
        step,
        tuple(open_drains),
        tuple(interruptions),
        tuple(_moving(migration, tx.now) for migration in _documents(tx, migrations)),
        tuple(_moving(migration, tx.now) for migration in _documents(tx, _over(lines, "migration"))),
        tuple(entry(document, tx.now) for document in _documents(tx, over)),
        max(0, len(migrations) - MOST_MOVES),
    )


def _open(lines: Lines, kind: str) -> list[Line]:
    return _newest_first(line for line in lines.of(kind) if not line.is_finished)


def _over(lines: Lines, kind: str) -> list[Line]:
    return _newest_first(line for line in lines.of(kind) if line.is_finished)


def _newest_first(lines: Iterable[Line]) -> list[Line]:
    return sorted(lines, key=lambda line: line.created_at, reverse=True)


def _documents(tx: Tx, lines: Sequence[Line]) -> list[Document]:
    return [document for _, document in read_documents(tx, lines[:MOST_MOVES])]


def _first_line(drains: Sequence[Drained], notices: int, under_way: int) -> tuple[str, str]:
    """Jobs that cannot leave their node come first."""
    for drain in drains:
        stuck = [job for job in drain.jobs if job.state == "stuck"]
        if stuck:
            jobs = stuck[0].job if len(stuck) == 1 else counted(len(stuck), "job", "jobs")
            return f"{jobs} cannot leave {drain.line.name.partition('/')[2]}.", f"rmctl why {drain.line.name}"
    parts = [f"{counted(under_way, 'job is', 'jobs are')} moving"] if under_way else []
    parts += [f"{counted(len(drains), 'node is', 'nodes are')} being drained"] if drains else []
    parts += [f"{counted(notices, 'machine', 'machines')} will be taken away"] if notices else []
    return (f"{', '.join(parts)}." if parts else "No job is moving."), ""


def _drained(drain: Document, now: float) -> Drained:
    status = drain.get("status") or {}
    counts = status.get("counts") or {}
    total, moved = int(counts.get("total") or 0), int(counts.get("moved") or 0)
    jobs = sorted(status.get("jobs") or (), key=lambda job: (STATES.index(job["status"]), job["jobId"]))
    return Drained(
        entry(drain, now),
        str((drain.get("spec") or {}).get("reason") or ""),
        bar(total, total, moved, f"{moved} of {total} jobs moved"),
        tuple(map(_leaving, jobs[:MOST_JOBS])),
        max(0, len(jobs) - MOST_JOBS),
    )


def _leaving(job: Document) -> Leaving:
    name, project = str(job["jobId"]), str(job.get("project") or "")
    return Leaving(name, _job_address(name, project), str(job["status"]), str(job.get("reason") or ""))


def _job_address(name: str, project: str) -> str:
    key = job_key(name)
    return "" if key is None else address("job", key.wire, project)


def _moving(migration: Document, now: float) -> Moving:
    status, asked, metadata = migration.get("status") or {}, migration.get("spec") or {}, migration["metadata"]
    name, project, over = str(metadata["name"]), str(metadata.get("namespace") or ""), bool(status.get("outcome"))
    spans = list(_spans(status, now))
    took = format_duration(spans[-1].end - spans[0].start) if spans else "-"
    abortable = condition(migration, "Abortable").get("status") == "True"
    return Moving(
        name,
        address("migration", name, project),
        str(asked.get("job") or ""),
        _job_address(str(asked.get("job") or ""), project),
        str(status.get("sourceNode") or "-"),
        str(status.get("targetNode") or asked.get("targetNodeId") or "-"),
        str(status.get("strategy") or asked.get("strategy") or "-"),
        str(status.get("phase") or "pending"),
        took,
        str(status.get("reason") or ("" if over or abortable else "cannot be aborted any more")),
        timeline(spans, f"{asked.get('job')}, {took} in all") if spans else None,
    )


def _spans(status: Document, now: float) -> Iterator[Span]:
    """The phases that take time."""
    strategy = status.get("strategy") or "stopThenStart"
    for phase in status.get("phases") or ():
        name, began, ended = phase["name"], moment(phase.get("startedAt")), moment(phase.get("endedAt"))
        if began is not None and name not in MOVE_ENDS:
            kind = "after" if is_past_return(strategy, name) else "before"
            yield Span(kind, name, began, max(began, now if ended is None else ended))
