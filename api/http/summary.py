"""The one line about a resource that every reader gets: `rmctl get` and kubectl as columns, `describe`, `why` and the
web page as a sentence."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from rmctl.resources import deletion
from rmctl.resources.canonical_json import Document
from rmctl.resources.defaults import pool_of
from rmctl.resources.durations import format_age as short
from rmctl.resources.durations import format_duration
from rmctl.resources.instants import instant
from rmctl.resources.names import people, shown
from rmctl.resources.records.exits import signal_name
from rmctl.resources.records.local_times import near
from rmctl.resources.records.messages import on_one_line

__all__ = [
    "NO_TIERS", "Ready", "Summary", "Tiers", "condition", "counted", "fixed_tiers", "moment", "no_restart", "ready",
    "runs_stopped", "sentence", "short", "summarize",
]  # fmt: skip

VERBS = frozenset(
    "is has runs waits starts stops ends keeps recovers takes moves must may cannot was does joins goes did".split()
)
"""First words of the messages that read as a sentence behind the name of their resource."""
WAITS = "waits for a place: "
Tiers = Mapping[str, str]
"""Pool to its fixed tier, to which every registered node of the pool belongs."""
NO_TIERS: Tiers = {}


BETWEEN_NODES = ("Stopping", "Starting")
"""Reasons of a moving job whose message names both nodes."""


class Summary(NamedTuple):
    """The columns that a table has beside name and age."""

    ready: str
    reason: str
    where: str
    detail: str


class Ready(NamedTuple):
    """The Ready condition for display: Unknown while the status is behind the spec."""

    status: str = "Unknown"
    reason: str = "-"
    message: str = ""


def summarize(document: Document, *, now: float = 0.0, tiers: Tiers = NO_TIERS) -> Summary:
    """`document` is in wire form; `now`, in unix seconds, dates the next start and the age of a deletion."""
    state = ready(document)
    where, detail = BY_KIND.get(document.get("kind", ""), _summarize_other)(document, state, now, tiers)
    return Summary(state.status, state.reason, where or "-", _deletion(document, state, now) or detail)


def sentence(document: Document, *, now: float) -> str:
    """The name and the message of the Ready condition, readable on its own."""
    state = ready(document)
    metadata = document["metadata"]
    name = shown(str(document.get("kind", "")), str(metadata.get("key") or metadata.get("name", "")))
    deleted_at = metadata.get("deletionTimestamp")
    if deleted_at is not None:
        return f"{name} {deletion.clause(str(deleted_at), state.message, _finalizers(document))}"
    clause = _move_clause(document) if document.get("kind") == "migration" else _clause(state)
    ready_at = moment(_status(document).get("readyAt"))
    if document.get("kind") == "job" and state.reason == "Running" and ready_at is not None:
        clause = f"{state.message.rstrip('.') or 'runs'}, ready for {format_duration(now - ready_at)}."
    if runs_stopped(document):
        clause = f"{clause.rstrip('.')}. After `rmctl stop` it is {no_restart(document)}."
    return f"{name} {clause}" if clause.partition(" ")[0].rstrip(",") in VERBS else f"{name}: {clause}"


def no_restart(job: Document) -> str:
    """Until when a job that `rmctl stop` has stopped stays down."""
    return f"not started again until `rmctl start {people(job['metadata']['name'])}`"


def runs_stopped(document: Document) -> bool:
    """Whether this is a job that still runs after `rmctl stop`."""
    return document.get("kind") == "job" and _is_stopped(document) and bool(_status(document).get("node"))


def _is_stopped(job: Document) -> bool:
    """Whether `rmctl stop` has stopped the job. A job with startMode manual has no `active` until its first start."""
    return (job.get("spec") or {}).get("active") is False


def ready(document: Document) -> Ready:
    found = condition(document, "Ready")
    metadata = document.get("metadata") or {}
    reason, message = str(found.get("reason") or "-"), on_one_line(str(found.get("message") or ""))
    if metadata.get("deletionTimestamp") is not None:
        return Ready("False", "Deleting", message if reason in deletion.CAUSES else "")
    if not found or _status(document).get("observedGeneration", 0) < metadata.get("generation", 0):
        return Ready()
    return Ready(str(found.get("status", "Unknown")), reason, message)


def condition(document: Document, type_: str) -> Mapping[str, Any]:
    """Empty if the resource has no condition of that type."""
    conditions = (document.get("status") or {}).get("conditions") or ()
    return next((found for found in conditions if found.get("type") == type_), {})


def fixed_tiers(pools: Iterable[Document]) -> Tiers:
    """`pools` are in wire form."""
    found = {}
    for pool in pools:
        tiers = (pool.get("spec") or {}).get("tiers") or ()
        name = next((str(tier.get("name")) for tier in tiers if tier.get("scaleOut") == "fixed"), "")
        if name:
            found[str(pool["metadata"]["name"])] = name
    return found


def counted(number: int, singular: str, plural: str) -> str:
    return f"{number} {singular if number == 1 else plural}"


def moment(text: object) -> float | None:
    """Unix seconds of an instant in wire form, None if it is not one."""
    try:
        return instant(text)
    except ValueError:
        return None


def _deletion(document: Document, state: Ready, now: float) -> str:
    """The progress of a deletion, its age and the first finalizer; empty if none was requested."""
    deleted_at = moment((document.get("metadata") or {}).get("deletionTimestamp"))
    if deleted_at is None:
        return ""
    kept = "".join(f", kept by {name}" for name in _finalizers(document)[:1])
    return f"{state.message or deletion.WORDS}; for {format_duration(now - deleted_at)}{kept}"


def _finalizers(document: Document) -> list[str]:
    return [str(name) for name in document["metadata"].get("finalizers") or ()]


def _clause(state: Ready) -> str:
    """The Ready message with a full stop, unless it ends with a list of reasons."""
    if state.reason == "-":
        return "has not been reconciled since its last change."
    if state.message:
        return state.message if state.message[-1] in ".!?" or ": " in state.message else f"{state.message}."
    return f"is {'ready' if state.status == 'True' else 'not ready'} ({state.reason})."


def _summarize_other(_document: Document, state: Ready, _now: float, _tiers: Tiers) -> tuple[str, str]:
    return "", state.message


def _summarize_node(node: Document, state: Ready, _now: float, tiers: Tiers) -> tuple[str, str]:
    """The Ready message counts the claims; the reasons against new jobs follow it."""
    spec, status = node.get("spec") or {}, _status(node)
    pool = str(spec.get("pool") or "")
    tier = spec.get("tier") or tiers.get(pool) or pool
    where = ", ".join(str(part) for part in (tier, status.get("zone") or spec.get("zone")) if part)
    blocks: dict[str, list[str]] = {}
    for block in status.get("noSchedule") or ():
        by = spec.get("cordonReason") if block.get("by") == "spec" else block.get("by")
        blocks.setdefault(str(block.get("reason", "")).lower(), []).extend([str(by)] if by else [])
    if spec.get("provider", "agent") != "agent" and state.reason in ("Booting", "ProvisionFailed"):
        blocks.pop("unreachable", None)  # the message already says that its agent has not connected
    closed = (f"{reason} ({', '.join(causes)})" if causes else reason for reason, causes in blocks.items())
    is_spare = spec.get("spare") is not None and not (status.get("spare") or {}).get("consumed")
    return where, ", ".join(
        part for part in (state.message.removeprefix("is connected, "), "spare" * is_spare, *closed) if part
    )


def _summarize_bundle(bundle: Document, state: Ready, now: float, _tiers: Tiers) -> tuple[str, str]:
    at = moment(_status(bundle).get("deleteAt"))
    ends = "" if at is None else f"; deleted in {format_duration(max(at - now, 0))}"
    return pool_of("bundle", bundle.get("spec") or {}), state.message.removeprefix("is stopped: ") + ends


def _summarize_reservation(reservation: Document, state: Ready, _now: float, _tiers: Tiers) -> tuple[str, str]:
    nodes = dict.fromkeys(str(claim.get("node")) for claim in _status(reservation).get("allocations") or ())
    return ", ".join(nodes), state.message


def _summarize_spare_pool(_pool: Document, state: Ready, _now: float, _tiers: Tiers) -> tuple[str, str]:
    return "", state.message.removeprefix("has ")


def _summarize_migration(migration: Document, _state: Ready, _now: float, _tiers: Tiers) -> tuple[str, str]:
    """The target, and the job with the strategy; once it is over, how it ended."""
    asked, status = migration.get("spec") or {}, _status(migration)
    job, reason = str(asked.get("job") or ""), str(status.get("reason") or "")
    where = str(status.get("targetNode") or asked.get("targetNodeId") or "")
    source = status.get("sourceNode")
    match status.get("outcome"):
        case "done":
            return where, f"{job}, from {source} in {format_duration(move_seconds(status))}"
        case str(outcome):
            return where, f"{job}, {outcome}: {reason}"
        case _:
            strategy = status.get("strategy") or asked.get("strategy") or ""
            abortable = condition(migration, "Abortable").get("status") == "True"
            parts = ", ".join(part for part in (job, strategy, "can be aborted" if abortable else "") if part)
            return where, f"{parts}: {reason}" if reason else parts


def _move_clause(migration: Document) -> str:
    """The job and its nodes in front of the Ready message, which names neither in every phase."""
    asked, status, state = migration.get("spec") or {}, _status(migration), ready(migration)
    job, source, target = asked.get("job"), status.get("sourceNode"), status.get("targetNode")
    way = (f" from {source}" if source else "") + (f" to {target}" if target else "")
    reason = str(status.get("reason") or "no reason is on record").rstrip(".")
    match status.get("outcome"):
        case "done":
            return f"has moved {job}{way} in {format_duration(move_seconds(status))}."
        case "aborted":
            return f"did not move {job}{f', which stayed on {source}' if source else ''}: {reason}."
        case "lost":
            return f"did not move {job}, which was placed anew: {reason}."
        case _:
            return f"moves {job}{way}: {state.message.rstrip('.') or 'not begun yet'}."


def move_seconds(status: Document) -> float:
    """How long a move took: from its first phase to the end of the last."""
    phases = status.get("phases") or ()
    times = [moment(phases[0].get("startedAt")), moment(phases[-1].get("startedAt"))] if phases else [None]
    return 0.0 if None in times else float(times[-1] or 0) - float(times[0] or 0)


def _summarize_drain(drain: Document, state: Ready, now: float, _tiers: Tiers) -> tuple[str, str]:
    """`3 of 6 moved, 1 stuck, 39s left, forced`; once no job moves any more, the Ready message."""
    status, counts = _status(drain), _status(drain).get("counts") or {}
    if state.reason not in ("Migrating", "Waiting"):
        return "", state.message
    stuck, ends = counts.get("stuck") or 0, moment(status.get("endsAt"))
    parts = [f"{counts.get('moved', 0)} of {counts.get('total', 0)} moved"]
    parts += [f"{stuck} stuck"] if stuck else []
    parts += [f"{format_duration(ends - now)} left" if ends > now else "time is up"] if ends is not None else []
    parts += ["forced"] if status.get("force") else []
    return "", ", ".join(parts)


def _summarize_interruption(notice: Document, state: Ready, now: float, _tiers: Tiers) -> tuple[str, str]:
    """`spot-interruption, 1m09s to the deadline`."""
    status = _status(notice)
    kind = str(status.get("kind") or (notice.get("spec") or {}).get("kind") or "")
    if status.get("outcome"):
        return "", f"{kind}, {state.message}" if state.message else kind
    deadline, lapses = moment(status.get("deadline")), moment(status.get("lapsesAt"))
    if deadline is not None and deadline > now:
        return "", f"{kind}, {format_duration(deadline - now)} to the deadline"
    lapse = f", lapses in {format_duration(lapses - now)}" if lapses is not None and lapses > now else ""
    return "", f"{kind}, {'no deadline' if deadline is None else 'the deadline has passed'}{lapse}"


def moving(job: Document) -> str:
    """`moves to node-b, preparing`, with the reason if it waits; empty if no move is under way."""
    move = _status(job).get("move") or {}
    steps = move.get("steps") or ()
    if condition(job, "Moving").get("status") != "True" or not steps:
        return ""
    to = f" to {move['targetNode']}" if move.get("targetNode") else ""
    waits = f": {move['reason']}" if move.get("reason") else ""
    return f"moves{to}, {steps[-1].get('name')}{waits}"


def _summarize_job(job: Document, state: Ready, now: float, _tiers: Tiers) -> tuple[str, str]:
    detail = _job_detail(job, state, now)
    if state.reason not in BETWEEN_NODES and (move := moving(job)):
        detail = move if state.reason == "Moving" else f"{detail}; {move}"
    if runs_stopped(job):
        detail = "; ".join(part for part in (detail, no_restart(job)) if part)
    return str(_status(job).get("node") or ""), detail


def _by_clock(job: Document, clock: Document, state: Ready, now: float) -> str | None:
    """`next run 14:15; last run took 41s`, in the time zone of the schedule. None: as for other jobs."""
    zone = str(((job.get("spec") or {}).get("schedule") or {}).get("timeZone") or "UTC")
    runs, run = clock.get("runs") or (), clock.get("run")
    coming = moment(clock.get("nextRunTime"))
    following = "" if coming is None else f"next run {near(coming, now, zone)}"
    if state.reason in ("RunFailed", "RunMissed"):
        last: Document = next((one for one in runs if one.get("outcome") not in ("stopped", "succeeded")), {})
        at, how = moment(last.get("time")), "failed" if state.reason == "RunFailed" else "did not start"
        named = "" if at is None else f" of {near(at, now, zone)}"
        present = f"runs now, pid {_status(job).get('pid')}" if run and _status(job).get("pid") else following
        return "; ".join(part for part in (f"run{named} {how}: {last.get('detail') or ''}", present) if part)
    if state.reason == "Scheduled" and not run:
        took = next((one.get("ranSeconds") or 0 for one in runs if one.get("outcome") == "succeeded"), None)
        return following + ("" if took is None else f"; last run took {format_duration(float(took))}")
    if state.reason == "Running" and run and _status(job).get("pid"):
        at = moment(run.get("time"))
        return f"pid {_status(job)['pid']}" + ("" if at is None else f", run of {near(at, now, zone)}")
    return None


def _job_detail(job: Document, state: Ready, now: float) -> str:
    status = _status(job)
    by_clock = _by_clock(job, status["schedule"], state, now) if status.get("schedule") else None
    if by_clock is not None:
        return by_clock
    last_exit = status.get("lastExit") or {}
    match state.reason:
        case "Running" if status.get("pid"):
            attempts = [f"attempt {status['attempt']}", *_restarts(status)] if status.get("attempt", 0) > 1 else []
            return ", ".join([f"pid {status['pid']}", *map(str, status.get("ports") or ()), *attempts])
        case "Dormant":
            manual = (job.get("spec") or {}).get("startMode") == "manual" and not _is_stopped(job)
            return "startMode manual" if manual else f"stopped, {no_restart(job)}"
        case "NoFit" | "Provisioning":
            found = condition(job, "Unschedulable")
            unfit = str(found.get("message", "")).removeprefix(WAITS) if found.get("status") == "True" else ""
            return unfit or state.message
        case "CrashLooping" | "Recovering":
            return "; ".join(part for part in (_exit(last_exit), _next_start(status, now), *_restarts(status)) if part)
        case "Completed":
            return f"exit {last_exit.get('code', 0)}" if last_exit else "completed"
        case _:
            return state.message


def _restarts(status: Document) -> list[str]:
    restarts = status.get("restarts") or {}
    used, ceiling = restarts.get("lastHour") or 0, restarts.get("ceiling")
    return [f"{used} of {ceiling} restarts"] if used and ceiling is not None else []


def _next_start(status: Document, now: float) -> str:
    at = moment(status.get("nextStartAt"))
    if at is None:
        return ""
    return f"next start in {format_duration(at - now)}" if at > now else "the next start is due"


def _exit(last_exit: Document) -> str:
    if last_exit.get("signal") is not None:
        return signal_name(last_exit["signal"])
    return f"exit {last_exit['code']}" if last_exit.get("code") is not None else str(last_exit.get("reason") or "")


def _status(document: Document) -> Document:
    found = document.get("status")
    return found if isinstance(found, dict) else {}


BY_KIND: Mapping[str, Callable[[Document, Ready, float, Tiers], tuple[str, str]]] = {
    "node": _summarize_node,
    "bundle": _summarize_bundle,
    "job": _summarize_job,
    "reservation": _summarize_reservation,
    "migration": _summarize_migration,
    "spare-pool": _summarize_spare_pool,
    "drain": _summarize_drain,
    "interruption": _summarize_interruption,
}
"""Each returns where a resource is, and the details."""
