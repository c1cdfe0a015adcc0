"""Imports the steps of workflow runs that a release before 0.8.0 executed on DBOS.

DBOS recorded the outcome of each automatic step in `workflows.db`, already masked, and the store has only a placeholder
for it. A run's `engine` remains `dbos` for as long as it has a placeholder, which must never be replayed as a result.
"""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import structlog
from sqlalchemy import insert, select, update

from rmctl.resources.canonical_json import Document, canonical
from rmctl.resources.records.workflow_run import ENGINE, NESTED, RunRecord, StepRecord, is_nested
from rmctl.store import workflow_runs, workflow_steps
from rmctl.store.db.tables import workflow_runs as runs
from rmctl.store.db.tables import workflow_steps as steps
from rmctl.store.db.transaction import Tx
from rmctl.store.effects import truncate_error
from rmctl.store.store import Store

log = structlog.get_logger("rmctl.workflow")
DBOS = "dbos"
LOST_STEPS_CHECKPOINT = "go on without the steps that workflows.db has lost"
FORK_MARKER_PREFIX = "rmctl.forked-from:"
"""Starts the name of the DBOS step that separates a fork's copied steps from its own."""
PLACEHOLDERS: tuple[Any, ...] = (None, {}, {NESTED: None})
Outcomes = dict[str, Document]
"""Each step's `result`, and its `error` if it failed, by name."""


def import_dbos_runs(store: Store, file: Path) -> None:
    """Import each run in one transaction. A run whose steps the file lacks is tried again by the next call."""
    with store.read() as tx:
        run_ids = tx.execute(select(runs.c.run_id).where(runs.c.engine == DBOS)).scalars().all()
    for run_id in run_ids:
        store.write(partial(_import_run, run_id=run_id, read=partial(_read_outcomes, file)))


def wait_for_lost_steps(tx: Tx, run: RunRecord) -> bool:
    """Return True if the run has placeholders, and now waits for approval to repeat those steps. Raises Superseded."""
    if _find_unimported(tx, run.run_id) is None:
        return False
    if workflow_steps.checkpoint(tx, run, LOST_STEPS_CHECKPOINT) == "waits":
        return True
    for step in workflow_steps.list_of(tx, run.run_id):
        if _is_placeholder(step):
            workflow_steps.forget(tx, run, step.name)
        elif step.state == "done" or (step.state == "failed" and step.result is not None):
            _update_step(tx, run, step.name, result=_unordered(step.result))  # the repeated steps will end after it
    _adopt(tx, run)
    return False


def _import_run(tx: Tx, *, run_id: str, read: Callable[[str], Outcomes]) -> None:
    run = _find_unimported(tx, run_id)
    if run is None:
        return
    outcomes = _outcomes_of(tx, run, read)
    stored = {step.name: step for step in workflow_steps.list_of(tx, run_id)}
    latest = workflow_runs.find(tx, run.uid, run.key)
    is_latest = latest is not None and latest.run_id == run_id
    for name, outcome in outcomes.items():
        if name in stored:
            _fill_step(tx, run, stored[name], outcome)
        elif is_latest and "error" not in outcome:
            # The store was restored from an older backup, so we cannot order the step among the run's checkpoints.
            row = {"run_id": run_id, "name": name, "manual": 0, "epoch": run.epoch, "error": workflow_steps.NO_ERROR}
            times = {"started_at": tx.now, "ended_at": tx.now}
            tx.write(insert(steps).values(state="done", result=_unordered(outcome.get("result")), **row, **times))
    if all(name in outcomes for name, step in stored.items() if _is_placeholder(step)):
        _adopt(tx, run)


def _outcomes_of(tx: Tx, run: RunRecord, read: Callable[[str], Outcomes]) -> Outcomes:
    """An attempt that continues an interrupted one has that one's ID in DBOS. A fork has none until it starts."""
    ids, source = workflow_runs.lineage(tx, run)
    for run_id in ids:
        if outcomes := read(run_id):
            return outcomes
    if source is None:
        return {}
    return _completed(_outcomes_of(tx, source, read))


def _read_outcomes(file: Path, dbos_id: str) -> Outcomes:
    query = "SELECT function_name, output FROM operation_outputs WHERE workflow_uuid = ? ORDER BY function_id"
    outcomes: Outcomes = {}
    try:
        with closing(sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro", uri=True)) as database:
            for name, output in database.execute(query, (dbos_id,)):
                if name.startswith(FORK_MARKER_PREFIX):
                    outcomes = _completed(outcomes)
                else:
                    outcomes[name] = dict(json.loads(output))
    except (sqlite3.Error, TypeError, ValueError) as error:
        log.warning("cannot read the steps of a DBOS run", run=dbos_id, file=str(file), error=str(error))
        return {}
    return outcomes


def _completed(outcomes: Outcomes) -> Outcomes:
    """Return the steps that a fork reuses."""
    return {name: outcome for name, outcome in outcomes.items() if "error" not in outcome}


def _fill_step(tx: Tx, run: RunRecord, step: StepRecord, outcome: Document) -> None:
    if step.manual:
        return
    result = outcome.get("result")
    values: Document = {"state": "done", "result": None if result is None else canonical(result)}
    if "error" in outcome:
        values |= {"state": "failed", "error": truncate_error(outcome["error"])}
    if step.ended_at is None:  # the server died after DBOS had recorded the step
        values["ended_at"] = tx.now
    _update_step(tx, run, step.name, **values)


def _adopt(tx: Tx, run: RunRecord) -> None:
    if run.waits_for == LOST_STEPS_CHECKPOINT:
        workflow_runs.change(tx, run, state="pending", waits_for=None, error=None)
    workflow_steps.forget(tx, run, LOST_STEPS_CHECKPOINT)
    tx.write(update(runs).where(runs.c.run_id == run.run_id).values(engine=ENGINE))


def _find_unimported(tx: Tx, run_id: str) -> RunRecord | None:
    """Another server may have imported the run since the caller read it."""
    run = workflow_runs.by_id(tx, run_id)
    return run if run is not None and run.engine == DBOS else None


def _is_placeholder(step: StepRecord) -> bool:
    """The store itself recorded manual steps, checkpoints, and the refusal of a job step."""
    return not step.manual and step.state != "started" and step.result in PLACEHOLDERS


def _unordered(result: Any) -> str:
    """Store a result like a nested step's, which a replay may reach at any time."""
    return canonical(result if is_nested(result) else {NESTED: result})


def _update_step(tx: Tx, run: RunRecord, name: str, **values: Any) -> None:
    tx.write(update(steps).where(steps.c.run_id == run.run_id, steps.c.name == name).values(**values))
