"""Words a deploy report: what each job is doing, how it fared, and where the result can be reached."""

from __future__ import annotations

from rmctl.cli.views.wire import Document, name, parse_timestamp, ready, spec, status
from rmctl.resources.durations import format_duration
from rmctl.resources.records.exits import FAILURE_CAUSES, exit_status
from rmctl.resources.status.addresses import public_address


def describe_step(job: Document) -> str:
    """Say in a few words what a job is doing on its way to being ready."""
    state, phase = ready(job), status(job).get("phase")
    if state.meaning.awaits_turn:
        return "waiting for its turn"
    if state.nature != "changing":
        return state.message
    if state.reason == "Reloading":
        return "reloading"
    if phase == "stopping":
        return "stopping the old instance"
    return "waiting until it is ready" if phase == "running" and not status(job).get("deferred") else "starting"


def describe_result(job: Document, watched_seconds: float | None) -> str:
    """Describe a ready job. `watched_seconds` is how long it was seen changing, or None if it has not changed."""
    current = status(job)
    if held := spec(job).get("heldGeneration"):
        return f"still on generation {held}"
    if spec(job).get("schedule") or spec(job).get("tasks") or current.get("ended"):
        return ready(job).message
    if current.get("phase") == "completed":
        ran_seconds = last_exit(job).get("ranSeconds", 0)
        return "completed" if watched_seconds is None else f"completed after {format_duration(ran_seconds)}"
    if current.get("phase") != "running":
        return ready(job).message
    if watched_seconds is None:
        return "running"
    started_at, ready_at = parse_timestamp(current.get("startedAt")), parse_timestamp(current.get("readyAt"))
    start_seconds = ready_at - started_at if started_at and ready_at else 0.0  # it may have begun before the watch
    return f"ready after {format_duration(max(watched_seconds, start_seconds))}"


def last_exit(job: Document) -> Document:
    return status(job).get("lastExit") or {}


def describe_crash(job: Document) -> str | None:
    """Return None unless the job's last exit was its own failure."""
    last = last_exit(job)
    if last.get("cause") not in FAILURE_CAUSES or status(job).get("phase") == "completed":
        return None
    cause = last.get("reason") or exit_status(last.get("code"), last.get("signal"))
    return f"failed after {format_duration(last.get('ranSeconds', 0))}: {cause}"


def undo_targets(owner: Document) -> list[str]:
    """Return what `rmctl undo` must name to reverse an unfinished rollout, or nothing if an undo would not help."""
    changes = (rollout_of(owner).get("cause") or {}).get("changes") or ()
    if not all(change.get("restores") for change in changes):
        return []
    return sorted({f"{change['kind']}/{change['name']}" for change in changes}, reverse=True)  # templates first


def rollout_of(owner: Document) -> Document:
    return status(owner).get("rollout") or {}


def route_address(route: Document, edge: Document) -> str:
    """Add what keeps the route from serving. `NoBackend` is left out, since it lags behind the ready jobs."""
    address, state = public_address(spec(route), spec(edge)), ready(route)
    is_blocked = state.nature in ("blocked", "needsOperator") and state.reason != "NoBackend"
    return f"{address} (route/{name(route)} {state.message})" if is_blocked else address


def explain_unreached(route: Document, job: str) -> str | None:
    """Return why a rollout has passed a job to which the edge has not connected."""
    state = spec(route).get("checks", {}).get(job, {}).get("state", "Unchecked")
    if state in ("Reached", "NotReady") or (spec(route).get("listen") or "").endswith("udp"):
        return None
    if state == "Unchecked":
        return "the edge is not responding in time"
    return "the edge could not connect to its previous version either"
