"""Orders a resource's runs of one workflow by generation, so that an earlier spec's run never acts last."""

from __future__ import annotations

from typing import NamedTuple

from sqlalchemy import ColumnElement, select

from rmctl.resources.commands import quoted
from rmctl.resources.records.workflow_run import RunRecord
from rmctl.store.db.tables import workflow_runs as table
from rmctl.store.db.transaction import Tx


class Rival(NamedTuple):
    """Another run of the same resource and workflow."""

    run_id: str
    generation: int

    def __str__(self) -> str:
        return f"run {self.run_id[:8]} of generation {self.generation}"


def find_successor(tx: Tx, run: RunRecord) -> Rival | None:
    """Return a later generation's run that has started."""
    if run.generation is None:
        return None
    return _find(tx, run, table.c.generation > run.generation, table.c.epoch > 0)


def find_predecessor(tx: Tx, run: RunRecord) -> Rival | None:
    """Return an earlier generation's run that will continue by itself, unlike one that is waiting for a person."""
    if run.generation is None or run.state != "pending":
        return None
    later = table.alias("later")
    has_successor = select(later.c.run_id).where(
        later.c.uid == run.uid,
        later.c.workflow == run.workflow,
        later.c.generation > table.c.generation,
        later.c.epoch > 0,
    )
    will_continue = table.c.state.in_(("pending", "running")) & ((table.c.epoch > 0) | ~has_successor.exists())
    return _find(tx, run, table.c.generation < run.generation, will_continue)


def explain_wait(tx: Tx, run: RunRecord) -> str | None:
    """Return why another generation's run keeps this one from starting or from being resumed."""
    # A run that has started may finish, and its successor waits for that. Otherwise it would skip its cleanup.
    has_not_started = run.state == "pending" and not run.epoch
    if (has_not_started or run.state == "waiting") and (successor := find_successor(tx, run)):
        return f"is superseded by {successor}; remove it with {_cancel_command(run.run_id)}"
    if predecessor := find_predecessor(tx, run):
        return f"is waiting for {predecessor} to finish; to start now, run {_cancel_command(predecessor.run_id)}"
    return None


def _find(tx: Tx, run: RunRecord, *conditions: ColumnElement[bool]) -> Rival | None:
    query = select(table.c.run_id, table.c.generation).where(table.c.uid == run.uid, table.c.workflow == run.workflow)
    row = tx.execute(query.where(*conditions).order_by(table.c.generation, table.c.run_id).limit(1)).first()
    return None if row is None else Rival(row.run_id, row.generation)


def _cancel_command(run_id: str) -> str:
    return quoted("runs cancel", run_id[:8], "--reason", "WHY")
