"""Report rows for a custom resource's unfinished workflow runs, and the commands that resume them."""

from __future__ import annotations

from rmctl.resources.records.workflow_run import ACTIVE, RunRecord
from rmctl.store import pauses, workflow_runs, workflow_steps
from rmctl.store.db.transaction import Tx


def active_rows(tx: Tx, owner_uid: str) -> tuple[tuple[str, ...], ...]:
    """Return the workflow, state, run ID and wait reason of each active run."""
    active = [run for run in workflow_runs.list_of(tx, owner_uid) if run.state in ACTIVE]
    return tuple((run.workflow, run.state, run.run_id[:8], _wait_reason(tx, run)) for run in active)


def resume_commands(tx: Tx, owner_uid: str) -> tuple[str, ...]:
    """Return a resume command for each run that is waiting for user input."""
    return tuple(
        f"rmctl runs resume {run.run_id[:8]}{'' if _is_at_checkpoint(tx, run) else ' --value JSON'} --reason WHY"
        for run in workflow_runs.list_of(tx, owner_uid)
        if run.state == "waiting"
    )


def _is_at_checkpoint(tx: Tx, run: RunRecord) -> bool:
    step = workflow_steps.find(tx, run.run_id, str(run.waits_for))
    return step is not None and step.checkpoint


def _wait_reason(tx: Tx, run: RunRecord) -> str:
    if run.error:
        return run.error
    if run.state == "waiting" and _is_at_checkpoint(tx, run):
        return f"waiting for a user to resume it from checkpoint: {run.waits_for}"
    if run.state == "waiting":
        return f"waiting for a user to record the outcome of step: {run.waits_for}"
    hold = pauses.find_hold(tx)
    if hold is not None and run.state == "pending":
        return f"the server is paused: {hold.reason}"
    if run.state == "pending":
        others = workflow_runs.count(tx, "running")
        return f"queued behind {others} active run{'s' * (others != 1)}" if others else "next in the queue"
    return f"running in process {run.epoch}"
