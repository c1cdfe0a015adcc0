"""Explains a job's wait for nodes that are in maintenance."""

from __future__ import annotations

from rmctl.api.http.presenters.base import Findings
from rmctl.api.http.presenters.report import Section
from rmctl.controllers.kinds.node.schedulable import is_drained
from rmctl.resources.commands import command
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.store import resources
from rmctl.store.db.transaction import Tx

MAX_STEPS = 3


def explain_wait(tx: Tx, job: Job, title: str) -> Findings | None:
    """Return None unless the job is waiting for maintenance that has begun, on a node that can return."""
    if job.status.closed_by != "Maintenance":
        return None
    rows = []
    steps = []
    for drain in resources.list_all(tx, "drain"):
        node = resources.by_name(tx, Node, drain.name)
        if not isinstance(drain, Drain) or node is None or node.spec.pool != job.spec.pool:
            continue
        if not _will_return(node, drain):
            continue
        rows.append((node.name, _describe(drain, tx.now)))
        if is_drained(node):  # until then, `uncordon` would cancel the drain
            steps.append(command("uncordon", node.name))
    if not rows:
        return None
    remedy = "Wait for the maintenance to end. A node takes jobs again once it is uncordoned."
    section = Section("maintenance", "Maintenance", (*rows, remedy))
    next_steps = tuple(steps[:MAX_STEPS]) or (command("describe", f"node/{rows[0][0]}"),)
    return Findings([section], next_steps, f"{title} is waiting for maintenance to end.")


def _will_return(node: Node, drain: Drain) -> bool:
    is_kept = drain.spec.when_empty == "keep" or node.spec.provider == "agent"
    return node.status.is_cordoned_by_drain and is_kept and not node.deleting


def _describe(drain: Drain, now: float) -> str:
    end = drain.spec.end_at
    if end is None:
        return "is in maintenance, with no planned end"
    if drain.spec.ends_by(now):
        return f"is still in maintenance, which was to end at {rfc3339(end)}"
    return f"is in maintenance until {rfc3339(end)}"
