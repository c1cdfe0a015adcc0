"""The moves page: drains and their jobs, interruptions, and migrations with their phases."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from rmctl.api.http.notices import pause_notice
from rmctl.api.http.pages.parts.charts import Bar, Span, Timeline, bar, timeline
from rmctl.api.http.pages.parts.entries import ResourceEntry, entries, read_resources
from rmctl.api.http.pages.render import page_url
from rmctl.api.http.presenters.drain import JOB_ORDER
from rmctl.api.http.summary import counted
from rmctl.controllers.fleet.status_index import StatusEntry, StatusSnapshot
from rmctl.controllers.workloads.move_phases import is_committed
from rmctl.resources import conditions
from rmctl.resources.commands import command
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import MOVE_ENDS
from rmctl.resources.kinds.migration import Migration, MigrationStatus
from rmctl.resources.names import Ref, job_ref
from rmctl.store.db.transaction import Tx

MAX_MOVES = 100
MAX_JOBS = 50
"""Maximum jobs listed per drain."""


class MigrationRow(NamedTuple):
    """A migration's job, source and target nodes, and phase timeline."""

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


class DrainJobRow(NamedTuple):
    """A job on a draining node."""

    job: str
    href: str
    state: str
    reason: str


class DrainRow(NamedTuple):
    """A drain that has not yet succeeded. `line` is its `rmctl get` row; `more` is the number of jobs omitted."""

    line: ResourceEntry
    node: str
    reason: str
    moved: Bar
    jobs: tuple[DrainJobRow, ...]
    more: int


class Moves(NamedTuple):
    """The moves page's data.

    `step` is a suggested command, or empty. `over` holds the finished drains and interruptions.
    """

    sentence: str
    pause: str
    step: str
    drains: tuple[DrainRow, ...]
    interruptions: tuple[ResourceEntry, ...]
    moving: tuple[MigrationRow, ...]
    ended: tuple[MigrationRow, ...]
    over: tuple[ResourceEntry, ...]
    more: int


def moves(tx: Tx, lines: StatusSnapshot) -> Moves:
    """Build the moves page across all projects, reading only the resources that it displays."""
    drains, interruptions, migrations = (_unfinished(lines, kind) for kind in ("drain", "interruption", "migration"))
    open_drains = [_drain_row(tx, drain) for drain in _read(tx, drains)]
    headline, step = _headline(open_drains, len(interruptions), len(migrations))
    finished = [*_finished(lines, "drain"), *_finished(lines, "interruption")]
    return Moves(
        headline,
        pause_notice(tx),
        step,
        tuple(open_drains),
        entries(tx, _read(tx, interruptions)),
        tuple(_migration_row(migration, tx.now) for migration in _read(tx, migrations)),
        tuple(_migration_row(migration, tx.now) for migration in _read(tx, _finished(lines, "migration"))),
        entries(tx, _read(tx, finished)),
        max(0, len(migrations) - MAX_MOVES),
    )


def _unfinished(lines: StatusSnapshot, kind: str) -> list[StatusEntry]:
    return _newest_first(line for line in lines.of(kind) if not line.is_finished)


def _finished(lines: StatusSnapshot, kind: str) -> list[StatusEntry]:
    return _newest_first(line for line in lines.of(kind) if line.is_finished)


def _newest_first(lines: Iterable[StatusEntry]) -> list[StatusEntry]:
    return sorted(lines, key=lambda line: line.created_at, reverse=True)


def _read(tx: Tx, lines: Sequence[StatusEntry]) -> list[Any]:
    return [resource for _, resource in read_resources(tx, lines[:MAX_MOVES])]


def _headline(drains: Sequence[DrainRow], interruptions: int, migrations: int) -> tuple[str, str]:
    """Return the headline and suggested command. Jobs that cannot leave their node take priority."""
    for drain in drains:
        stuck = [job for job in drain.jobs if job.state == "stuck"]
        if stuck:
            jobs = stuck[0].job if len(stuck) == 1 else counted(len(stuck), "job", "jobs")
            return f"{jobs} cannot leave {drain.node}.", command("why", Ref("drain", drain.node))
    parts = [f"{counted(migrations, 'job is', 'jobs are')} moving"] if migrations else []
    parts += [f"{counted(len(drains), 'node is', 'nodes are')} being drained"] if drains else []
    parts += [f"{counted(interruptions, 'machine', 'machines')} will be reclaimed"] if interruptions else []
    return (f"{', '.join(parts)}." if parts else "No jobs are moving."), ""


def _drain_row(tx: Tx, drain: Drain) -> DrainRow:
    total, moved = drain.status.counts.total, drain.status.counts.moved
    jobs = sorted(drain.status.jobs, key=lambda job: (JOB_ORDER.index(job.status), job.job_id))
    listed = tuple(
        DrainJobRow(job.job_id, page_url(*job_ref(job.job_id, job.project)), job.status, job.reason)
        for job in jobs[:MAX_JOBS]
    )
    progress = bar(total, total, moved, f"{moved} of {total} jobs moved")
    return DrainRow(entries(tx, [drain])[0], drain.name, drain.spec.reason, progress, listed, len(jobs) - len(listed))


def _migration_row(migration: Migration, now: float) -> MigrationRow:
    spec, status = migration.spec, migration.status
    spans = list(_spans(status, now))
    took = format_duration(spans[-1].end - spans[0].start) if spans else "-"
    abortable = conditions.find(status.conditions, "Abortable")
    is_irreversible = not status.outcome and (abortable is None or abortable.status != "True")
    return MigrationRow(
        migration.name,
        page_url(*migration.ref),
        spec.job,
        page_url(*job_ref(spec.job, migration.project)),
        status.source_node or "-",
        status.target_node or spec.target_node_id or "-",
        status.strategy or spec.strategy or "-",
        status.phase,
        took,
        status.reason or ("can no longer be aborted" if is_irreversible else ""),
        timeline(spans, f"{spec.job}, {took} total") if spans else None,
    )


def _spans(status: MigrationStatus, now: float) -> Iterator[Span]:
    """Yield a span for each non-terminal phase."""
    for phase in status.phases:
        if phase.name not in MOVE_ENDS:
            kind = "after" if is_committed(status.strategy or "stopThenStart", phase.name) else "before"
            end = now if phase.ended_at is None else phase.ended_at
            yield Span(kind, phase.name, phase.started_at, max(phase.started_at, end))
