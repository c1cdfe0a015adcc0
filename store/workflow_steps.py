"""Workflow steps, recorded so that another process can resume a run after its last completed step."""

from __future__ import annotations

import json
from typing import Any, Literal

from sqlalchemy import delete, insert, select, update

from rmctl.resources.canonical_json import canonical
from rmctl.resources.records.workflow_run import RunRecord, StepRecord
from rmctl.store import workflow_runs
from rmctl.store.db.tables import workflow_runs as runs
from rmctl.store.db.tables import workflow_steps as table
from rmctl.store.db.transaction import Tx
from rmctl.store.effects import truncate_error

Next = Literal["run", "waits"]
CHECKPOINT = 2
"""The value of the `manual` column for a step that only an operator can complete."""


def list_of(tx: Tx, run_id: str) -> tuple[StepRecord, ...]:
    """Return a run's steps, ordered by start time."""
    statement = select(table).where(table.c.run_id == run_id).order_by(table.c.started_at, table.c.name)
    return tuple(map(_record, tx.execute(statement)))


def begin(tx: Tx, run: RunRecord, name: str, *, manual: bool) -> StepRecord | Next:
    """Start a step. Returns its record if it has already finished, or `run` if the caller must run it.

    If an earlier process started a manual step but did not finish it, the outcome is unknown. The run then waits for an
    operator, and the result is `waits`. Raises Superseded.
    """
    _fence(tx, run)
    step = find(tx, run.run_id, name)
    if step is None:
        row = {"run_id": run.run_id, "name": name, "manual": int(manual), "started_at": tx.now}
        tx.write(insert(table).values(state="started", epoch=run.epoch, **row))
        return "run"
    if step.state != "started":
        return step
    if step.manual:
        wait(tx, run, name)
        return "waits"
    tx.write(_update(run.run_id, name).values(epoch=run.epoch))
    return "run"


def checkpoint(tx: Tx, run: RunRecord, name: str) -> StepRecord | Next:
    """Like `begin`, for a step that only an operator can complete."""
    _fence(tx, run)
    step = find(tx, run.run_id, name)
    if step is not None and step.state != "started":
        return step
    if step is None:
        row = {"run_id": run.run_id, "name": name, "manual": CHECKPOINT, "started_at": tx.now}
        tx.write(insert(table).values(state="started", epoch=run.epoch, **row))
    wait(tx, run, name)
    return "waits"


def end(tx: Tx, run: RunRecord, name: str, *, result: Any = None, error: str | None = None) -> None:
    """Record the result or the error of a step. Raises Superseded if another process has taken over the run."""
    _fence(tx, run)
    outcome = {"error": truncate_error(error), "state": "failed"} if error is not None else {"state": "done"}
    values = {"ended_at": tx.now, "result": None if result is None else canonical(result), **outcome}
    tx.write(_update(run.run_id, name).where(table.c.state == "started", table.c.epoch == run.epoch).values(**values))


def record_state(
    tx: Tx, run: RunRecord, name: str, state: Literal["started", "done", "failed"], error: str | None
) -> None:
    """Record the state of a step for an engine that stores the results itself. Raises Superseded."""
    _fence(tx, run)
    values: dict[str, Any] = {
        "state": state,
        "epoch": run.epoch,
        "error": None if error is None else truncate_error(error),
    }
    values["ended_at"] = None if state == "started" else tx.now
    if find(tx, run.run_id, name) is not None:
        tx.write(_update(run.run_id, name).where(table.c.state == "started", table.c.manual == 0).values(**values))
    else:
        tx.write(insert(table).values(run_id=run.run_id, name=name, manual=0, started_at=tx.now, **values))


def forget(tx: Tx, run: RunRecord, name: str) -> None:
    tx.write(delete(table).where(table.c.run_id == run.run_id, table.c.name == name))


def resolve(tx: Tx, run: RunRecord, *, happened: bool, result: Any = None) -> None:
    """Record whether the step that a run is waiting on actually happened, and resume the run."""
    assert run.waits_for is not None
    if happened:
        stored = None if result is None else canonical(result)
        tx.write(_update(run.run_id, run.waits_for).values(state="done", ended_at=tx.now, result=stored))
    else:
        forget(tx, run, run.waits_for)
    workflow_runs.change(tx, run, state="pending", waits_for=None)


def wait(tx: Tx, run: RunRecord, name: str) -> None:
    workflow_runs.change(tx, run, state="waiting", waits_for=name)


class Superseded(Exception):
    """Another process has taken over the run, or the run has finished."""


def _fence(tx: Tx, run: RunRecord) -> None:
    row = tx.execute(select(runs.c.epoch, runs.c.state).where(runs.c.run_id == run.run_id)).first()
    if row is None or (row.epoch, row.state) != (run.epoch, "running"):
        raise Superseded(run.run_id)


def find(tx: Tx, run_id: str, name: str) -> StepRecord | None:
    row = tx.execute(select(table).where(table.c.run_id == run_id, table.c.name == name)).first()
    return None if row is None else _record(row)


def _update(run_id: str, name: str) -> Any:
    return update(table).where(table.c.run_id == run_id, table.c.name == name)


def _record(row: Any) -> StepRecord:
    result = None if row.result is None else json.loads(row.result)
    checkpoint = row.manual == CHECKPOINT
    times = (row.started_at, row.ended_at)
    return StepRecord(row.name, row.state, bool(row.manual), row.epoch, result, row.error, checkpoint, *times)
