"""The workflow run pages: the run list, and a single run with its step timeline."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.api.http.pages.parts.charts import WIDTH, Segment
from rmctl.api.http.pages.render import HOME, page_url
from rmctl.api.http.summary import counted
from rmctl.resources.commands import command
from rmctl.resources.durations import format_duration
from rmctl.resources.names import display_ref
from rmctl.resources.records.messages import shortened
from rmctl.resources.records.workflow_run import ACTIVE, RunRecord, StepRecord
from rmctl.store import resources, run_order, workflow_runs, workflow_steps
from rmctl.store.db.transaction import Tx

MAX_RUNS = 100
MAX_STEPS = 200
LOOKS = {"failed": "bad", "waiting": "unsure", "succeeded": "good", "done": "good"}
MIN_BAR_WIDTH = 2.0


class RunRow(NamedTuple):
    """A row in the run list. `note` is the error, or names the step that is waiting for user input."""

    workflow: str
    key: str
    owner: str
    owner_href: str
    state: str
    look: str
    started: float
    took: str
    note: str
    href: str


class StepRow(NamedTuple):
    """A workflow step. `bar` positions it on the run's timeline."""

    name: str
    state: str
    look: str
    took: str
    error: str
    bar: Segment


class Runs(NamedTuple):
    sentence: str
    runs: tuple[RunRow, ...]
    more: int


class RunDetail(NamedTuple):
    """The run page's data. `commands` are the CLI commands that apply in the run's current state."""

    sentence: str
    run: RunRow
    steps: tuple[StepRow, ...]
    more: int
    commands: tuple[str, ...]


def runs(tx: Tx, projects: frozenset[str] | None = None) -> Runs:
    """List the newest runs in `projects` (None means all projects), with unfinished runs first."""
    records, more = workflow_runs.list_all(tx, limit=MAX_RUNS, projects=projects)
    waiting = sum(run.state == "waiting" for run in records)
    active = sum(run.state in ACTIVE for run in records)
    if waiting:
        headline = f"{counted(waiting, 'run is', 'runs are')} waiting for user input."
    elif active:
        headline = f"{counted(active, 'run is', 'runs are')} in progress."
    else:
        headline = "No runs are in progress." if records else "There are no runs yet."
    return Runs(headline, tuple(_run(tx, run) for run in records), more)


def _run(tx: Tx, run: RunRecord) -> RunRow:
    key = resources.keys_of(tx, [run.owner]).get(run.owner, run.owner.name)
    waiting_note = f"waiting for user input at step {run.waits_for}" if run.state == "waiting" and run.waits_for else ""
    return RunRow(
        run.workflow,
        run.key,
        display_ref(run.owner.kind, key),
        page_url(run.owner.kind, run.owner.name, run.owner.project),
        run.state,
        LOOKS.get(run.state, "idle"),
        run.created_at,
        format_duration((run.completed_at or tx.now) - run.created_at),
        shortened(run_order.explain_wait(tx, run) or run.error or waiting_note),
        f"{HOME}/runs/{run.run_id}",
    )


def run_detail(tx: Tx, run: RunRecord) -> RunDetail:
    steps = workflow_steps.list_of(tx, run.run_id)
    row = _run(tx, run)
    start, end = run.created_at, run.completed_at or tx.now
    return RunDetail(
        f"{run.workflow} for {row.owner} {'has' if run.state in ('failed', 'succeeded') else 'is'} {run.state}.",
        row,
        tuple(_step(step, start, end, tx.now) for step in steps[:MAX_STEPS]),
        max(0, len(steps) - MAX_STEPS),
        _commands(tx, run, steps),
    )


def _step(step: StepRecord, start: float, end: float, now: float) -> StepRow:
    duration, ended = max(end - start, 0.001), step.ended_at or now
    x = min(max(step.started_at - start, 0.0) / duration, 1.0) * WIDTH
    width = min(max((ended - step.started_at) / duration * WIDTH, MIN_BAR_WIDTH), WIDTH)
    kind = "failed" if step.state == "failed" else "claimed"
    bar = Segment(kind, round(min(x, WIDTH - width), 1), round(width, 1))
    took = format_duration(ended - step.started_at)
    return StepRow(step.name, step.state, LOOKS.get(step.state, "idle"), took, shortened(step.error or ""), bar)


def _commands(tx: Tx, run: RunRecord, steps: tuple[StepRecord, ...]) -> tuple[str, ...]:
    if run.state == "waiting" and run_order.find_successor(tx, run) is None:
        pending_step = next((step for step in steps if step.name == run.waits_for), None)
        approved = command("runs resume", run.run_id, "--reason", "WHY")
        resume = approved if pending_step is not None and pending_step.checkpoint else f"{approved} --value JSON"
        return resume, command("runs cancel", run.run_id, "--reason", "WHY")
    if run.state in ACTIVE:
        return (command("runs cancel", run.run_id, "--reason", "WHY"),)
    return (command("runs fork", run.run_id, "--reason", "WHY"),) if workflow_runs.is_retriable(tx, run) else ()
