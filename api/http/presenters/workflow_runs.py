"""Report rows for a custom resource's unfinished and failed workflow runs, and the commands that continue them."""

from __future__ import annotations

from rmctl.resources.commands import command
from rmctl.resources.kinds.custom import Defined
from rmctl.resources.records.workflow_run import RunRecord
from rmctl.resources.status.health import health_of
from rmctl.store import job_steps, pauses, resources, workflow_runs, workflow_steps
from rmctl.store.db.transaction import Tx


def find_failed(tx: Tx, owner: Defined) -> RunRecord | None:
    """Return the owner's most recently requested run, if it has failed and has not been retried."""
    requested = owner.status.workflow_run
    run = None if requested is None else workflow_runs.find(tx, owner.uid, requested.request_id)
    return run if run is not None and run.state == "failed" else None


def rows(tx: Tx, owner_uid: str, failed: RunRecord | None) -> tuple[tuple[str, ...], ...]:
    """Return the workflow, state, run ID and wait reason or error of each active run, and of `failed`."""
    shown = list(workflow_runs.list_active(tx, owner_uid))
    if failed is not None:
        shown.append(failed)
        shown.sort(key=lambda run: (run.created_at, run.key))
    return tuple((run.workflow, run.state, run.run_id[:8], _wait_reason(tx, run)) for run in shown)


def resume_commands(tx: Tx, owner_uid: str) -> tuple[str, ...]:
    """Return a resume command for each run that is waiting for user input."""
    commands = []
    for run in workflow_runs.list_active(tx, owner_uid):
        if run.state == "waiting":
            value = () if _is_at_checkpoint(tx, run) else ("--value", "JSON")
            commands.append(command("runs resume", run.run_id[:8], *value, "--reason", "WHY"))
    return tuple(commands)


def _is_at_checkpoint(tx: Tx, run: RunRecord) -> bool:
    step = workflow_steps.find(tx, run.run_id, str(run.waits_for))
    return step is not None and step.checkpoint


def _wait_reason(tx: Tx, run: RunRecord) -> str:
    if run.error or run.state == "failed":
        return run.error or ""
    if run.waits_for_job:
        return _describe_jobs(tx, run)
    if run.state == "waiting" and _is_at_checkpoint(tx, run):
        return f"waiting for a user to resume it from checkpoint: {run.waits_for}"
    if run.state == "waiting":
        return f"waiting for a user to record the outcome of step: {run.waits_for}"
    hold = pauses.find_hold(tx)
    if hold is not None and run.state == "pending":
        return f"the server is paused: {hold.reason}"
    if run.state == "pending":
        others = workflow_runs.count_executing(tx)
        if not others:
            return "next in the queue"
        return f"queued behind {others} active run{'s' if others != 1 else ''}"
    return "in progress"


def _describe_jobs(tx: Tx, run: RunRecord) -> str:
    """Describe the first job that is not running or, if all are, the oldest."""
    steps = job_steps.list_running(tx, run.run_id)
    bundles = [(step, bundle) for step in steps if (bundle := resources.by_uid(tx, step.job.uid))]
    states = [
        (step, health_of(each)) for step, bundle in bundles for each in resources.children(tx, bundle.uid) or [bundle]
    ]
    if not states:
        return "in progress"
    step, health = min(states, key=lambda state: state[1].status == "True")
    others = f" (and {len(steps) - 1} more)" if len(steps) > 1 else ""
    return f"step {step.name}{others} is waiting for bundle/{step.job.bundle}: {health.message or 'submitted'}"
