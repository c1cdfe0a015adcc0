"""Commands to suggest for a resource, and the open workflow runs of a custom resource."""

from __future__ import annotations

from typing import Any

from rmctl.api.http.explain import machines
from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, shown
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.records.workflow_run import ACTIVE, RunRecord
from rmctl.resources.resource import Resource
from rmctl.store import pauses, resources, workflow_runs, workflow_steps
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

Stored = Resource[Any, Any]
OUT_OF_REACH = ("silent", "lost")


def of_job(tx: Tx, job: Job) -> tuple[str, ...]:
    """A silent node comes first: nothing else helps the job until the node is back or given up."""
    name = shown("job", job.name).partition("/")[2]
    node = resources.find(tx, Ref("node", job.status.node)) if job.status.node else None
    ready = conditions.find(job.status.conditions, "Ready")
    if node is not None and node.status.phase in OUT_OF_REACH and (ready is None or ready.status != "True"):
        return (f"rmctl describe {node.ref}", given_up(node.name))
    stalled = conditions.find(job.status.conditions, "Stalled")
    if stalled is not None and stalled.status == "True" and stalled.reason == "InvalidSpec":
        return (f"rmctl edit {job.belongs_to}", f"rmctl restart {job.belongs_to}")
    if job.status.node and not job.spec.active:
        return (f"rmctl start {name}",)
    match ready.reason if ready else "":
        case "NoFit" if job.spec.node_service:
            return (f"rmctl why node/{job.spec.node}",)
        case "NoFit" if machines.refused_for(tx, job):
            return (f"rmctl describe pool/{job.spec.pool}",)
        case "NoFit" if not _has_nodes(tx, job.spec.pool):
            return (_enlarge(tx, job.spec.pool),)
        case "Provisioning" if job.status.node:
            return (f"rmctl get node/{job.status.node} -w",)
        case "NoFit" | "Provisioning":
            return (f"rmctl edit {job.belongs_to}", _enlarge(tx, job.spec.pool))
        case "NoProgram" | "NoImage" | "NotShared":
            return (f"rmctl restart {name}",)
        case "RunFailed":
            return (f"rmctl logs {name} --previous", f"rmctl restart {name}   # runs it now")
        case "RunMissed" | "Scheduled" if job.spec.by_clock and not job.status.node:
            return (f"rmctl restart {name}   # runs it now",)
        case "CrashLooping" | "Recovering" | "Broken" | "Dropped":
            return (f"rmctl logs {name} --previous", f"rmctl restart {job.belongs_to}")
        case "Dormant":
            return (f"rmctl start {name}",)
        case _:
            return (f"rmctl logs {name} -f",) if job.status.node else (f"rmctl describe {job.ref}",)


def _has_nodes(tx: Tx, pool: str) -> bool:
    """Reads the nodes only if the pool has no capacity."""
    has_capacity = any(capacity for capacity, _ in ledger.rollup(tx, pool).values())
    return has_capacity or any(node.spec.pool == pool for node in resources.list_all(tx, "node"))


def has_no_place(job: Stored) -> bool:
    return not job.status.node and _reason(job) == "NoFit"


def has_no_program(job: Stored) -> bool:
    """Whether each node with a place for the job lacks something else, so that more capacity would not help."""
    return _reason(job) in ("NoProgram", "NoImage", "NotShared")


def _reason(job: Stored) -> str:
    ready = conditions.find(job.status.conditions, "Ready")
    return "" if ready is None else ready.reason


def _enlarge(tx: Tx, name: str) -> str:
    """A pool of registered machines has room for more jobs only once another machine joins."""
    pool = resources.find(tx, Ref("pool", name))
    fixed = pool is None or all(tier.scale_out == "fixed" for tier in pool.spec.tiers)
    return f"rmctl node join NAME --pool {name}" if fixed else f"rmctl edit pool/{name}"


def of_node(node: Stored) -> tuple[str, ...]:
    if node.status.phase in OUT_OF_REACH and not node.status.given_up:
        return (given_up(node.name),)
    if node.status.terminate is not None:
        return (f"rmctl get {node.ref} -w",)
    draining = any(block.reason == DRAINING for block in node.status.no_schedule)
    if draining and node.status.jobs:
        return (f"rmctl get drain/{node.name} -w",)
    return (f"rmctl uncordon {node.name}",) if draining or node.spec.cordoned else (f"rmctl describe {node.ref}",)


def given_up(node: str) -> str:
    return f"rmctl node lost {node}   # if it will not come back"


def rows(tx: Tx, resource: Resource[Any, Any]) -> tuple[tuple[str, ...], ...]:
    """Workflow, state, run id and wait reason of each unfinished run of the resource."""
    active = [run for run in workflow_runs.list_of(tx, resource.uid) if run.state in ACTIVE]
    return tuple((run.workflow, run.state, run.run_id[:8], _wait_reason(tx, run)) for run in active)


def steps(tx: Tx, resource: Resource[Any, Any]) -> tuple[str, ...]:
    """For the runs that wait for a person."""
    waiting = [run for run in workflow_runs.list_of(tx, resource.uid) if run.state == "waiting"]
    return tuple(_resume_command(tx, run) for run in waiting)


def _resume_command(tx: Tx, run: RunRecord) -> str:
    value = "" if _is_at_checkpoint(tx, run) else " --value JSON"
    return f"rmctl runs resume {run.run_id[:8]}{value} --reason WHY"


def _is_at_checkpoint(tx: Tx, run: RunRecord) -> bool:
    step = workflow_steps.find(tx, run.run_id, str(run.waits_for))
    return step is not None and step.checkpoint


def _wait_reason(tx: Tx, run: RunRecord) -> str:
    if run.state == "waiting" and _is_at_checkpoint(tx, run):
        return f"waits for a person to resume it from the checkpoint: {run.waits_for}"
    if run.state == "waiting":
        return f"waits for a person to record the outcome of a step: {run.waits_for}"
    if run.error:
        return run.error
    hold = pauses.find_hold(tx)
    if hold is not None and run.state == "pending":
        return f"the server is paused: {hold.reason}"
    if run.state == "pending":
        others = workflow_runs.count(tx, "running")
        return f"queued behind {others} running" if others else "starts next"
    return f"runs in process {run.epoch}"
