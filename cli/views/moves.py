"""The details of migrations, drains and interruptions in `describe`, and the move of a job."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.cli.views.wire import Document, World, holds, integer, moment, name, ready, spec, status, time_of_day
from rmctl.resources.durations import format_duration

Pair = tuple[str, str]
Row = tuple[str, ...]
BLANK: Pair = ("", "")


def of_migration(migration: Document, _world: World) -> list[Pair]:
    asked, found = spec(migration), status(migration)
    return [
        ("Job", str(asked.get("job", "-"))),
        ("Strategy", str(found.get("strategy") or asked.get("strategy") or "that of the job")),
        ("From", _instance(found.get("sourceNode"), found.get("sourceKey"))),
        ("To", _instance(found.get("targetNode") or asked.get("targetNodeId"), found.get("targetKey"))),
        *_reason(asked),
    ]


def _instance(node: object, key: object) -> str:
    return f"{node}, instance {key}" if node and key else str(node or "-")


def _reason(asked: Document) -> list[Pair]:
    return [("Reason", str(asked["reason"])), BLANK] if asked.get("reason") else []


def of_drain(drain: Document, _world: World) -> list[Pair]:
    asked, found = spec(drain), status(drain)
    counts = found.get("counts") or {}
    forced = "; the jobs that are left then end with the machine" if found.get("force") else ""
    return [
        ("Node", str(asked.get("node", "-"))),
        ("Phase", str(found.get("phase", "-"))),
        ("Moved", f"{integer(counts.get('moved'))} of {integer(counts.get('total'))}"),
        ("Stuck", str(integer(counts.get("stuck")))),
        ("Started", time_of_day(found.get("started")) or "-"),
        ("Ends", f"{time_of_day(found.get('endsAt')) or '-'}{forced}"),
        *_reason(asked),
    ]


def of_interruption(notice: Document, _world: World) -> list[Pair]:
    asked, found = spec(notice), status(notice)
    drain = found.get("drain") or {}
    return [
        ("Node", str(asked.get("node", "-"))),
        ("Notice", f"{found.get('kind') or asked.get('kind', '-')}, from {asked.get('source', 'api')}"),
        ("Noticed", time_of_day(found.get("noticedAt")) or "-"),
        ("Deadline", time_of_day(found.get("deadline") or asked.get("deadline")) or "none"),
        ("Drain", f"{drain['name']}, {drain.get('phase')}" if drain.get("name") else "-"),
        ("Lapses", time_of_day(found.get("lapsesAt")) or "-"),
        *_reason(asked),
    ]


def of_job(job: Document) -> list[Pair]:
    """The move that is under way."""
    move = status(job).get("move") or {}
    steps = move.get("steps") or ()
    if not steps or not status(job).get("migration"):
        return []
    target = str(move.get("targetNode") or "no place yet")
    return [("Moves", f"{move.get('strategy')}, phase {steps[-1].get('name')}"), ("Target", target)]


def phases(migration: Document, world: World) -> list[Row]:
    """Name, start, time taken and limit of each phase so far."""
    return [
        (
            str(phase.get("name")),
            time_of_day(phase.get("startedAt")),
            _took(phase, world),
            _limit(phase),
        )
        for phase in status(migration).get("phases") or ()
    ]


def _took(phase: Document, world: World) -> str:
    began = moment(phase.get("startedAt"))
    if began is None or phase.get("name") in ("done", "aborted", "lost"):
        return ""
    ended = moment(phase.get("endedAt"))
    return format_duration((world.now if ended is None else ended) - began)


def _limit(phase: Document) -> str:
    began, deadline = moment(phase.get("startedAt")), moment(phase.get("deadline"))
    return "" if began is None or deadline is None else f"of {format_duration(deadline - began)}"


def drained_jobs(drain: Document) -> Iterator[Row]:
    """Job, state, reason and migration of each job."""
    for job in status(drain).get("jobs") or ():
        migration = f"migration/{job['migrationId']}" if job.get("migrationId") else ""
        yield (f"job/{job.get('jobId')}", str(job.get("status")), str(job.get("reason") or ""), migration)


def next_step(document: Document) -> str:
    """The command that helps with a move, a drain or an interruption, or with a job or a node that one concerns."""
    found, node = status(document), spec(document).get("node")
    match document.get("kind"), ready(document).reason:
        case "job", _ if found.get("migration"):
            return f"rmctl describe migration/{found['migration']}"
        case "migration", _ if holds(document, "Abortable"):
            return f"rmctl migration abort {name(document)} --reason TEXT"
        case "drain", "Done":
            return f"rmctl uncordon {node}"
        case ("drain", "Migrating" | "Terminating") | ("interruption", "Draining"):
            return f"rmctl get drain/{node} -w"
        case "node", _ if found.get("terminate"):
            return f"rmctl why node/{name(document)}"
        case "node", _ if any(block.get("reason") == "draining" for block in found.get("noSchedule") or ()):
            return f"rmctl get drain/{name(document)} -w" if found.get("jobs") else f"rmctl uncordon {name(document)}"
        case _:
            return ""
