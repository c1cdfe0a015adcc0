"""Opens a node again in one transaction: its cordon, its drain, its interruption, and the moves that have not begun."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rmctl.api.http import audit
from rmctl.api.http.problems import conflict
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import patches, writes
from rmctl.api.http.resources.references import References
from rmctl.controllers.fleet import drains
from rmctl.controllers.move_rules import has_had_turn, is_past_return
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import DRAIN_LABEL, Drain
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.migration import JOB_UID_LABEL, Migration
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref, job_ref, people
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.registry import BY_NAME
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

UNCORDONED_ANNOTATION = "rmctl/uncordoned"
"""When the node was last opened. Written each time, so that a pass that is about to terminate its machine conflicts."""


class Outcome(NamedTuple):
    """The future of a job. `aborts` is the migration to abort."""

    job: Ref
    message: str
    aborts: Migration | None = None


def uncordon(tx: Tx, name: str, options: WriteOptions, by: str, *, abort_moves: bool) -> Document:
    """Raises a conflict if the machine is being terminated. A node that is open already is left as it is."""
    node = resources.get(tx, Ref("node", name))
    assert isinstance(node, Node)
    if node.status.terminate is not None:
        at = rfc3339(float(int(node.status.terminate.issued_at)))
        requested = f"the termination of its instance was requested at {at}"
        raise conflict(node.ref, f"{requested}, and cannot be cancelled: `rmctl why {node.ref}` shows its progress")
    drain = resources.by_name(tx, Drain, name)
    closed = any(row.reason in (DRAINING, "cordoned") for row in ledger.block_rows(tx, name))
    if not closed and (drain is None or not drain.runs):
        return {"node": name, "outcome": "unchanged", "jobs": []}
    outcomes = () if drain is None else tuple(_outcomes(tx, drain, abort_moves=abort_moves))
    for one in outcomes:
        if one.aborts is not None:
            abort = {"reason": f"{by} uncordoned {name}"}
            resources.replace(tx, one.aborts, document={**one.aborts.document, "abort": abort})
    _write_node(tx, node, options)
    drains.reopen(tx, name, f"{by} uncordoned the node")
    audit.record(tx, node.ref, node.uid, "uncordoned the node", by=by)
    jobs = [{"job": people(one.job.name), "project": one.job.project, "message": one.message} for one in outcomes]
    return {"node": name, "outcome": "uncordoned", "jobs": jobs}


def _write_node(tx: Tx, node: Node, options: WriteOptions) -> None:
    change = {
        "spec": {"cordoned": None, "cordonReason": None},
        "metadata": {"annotations": {UNCORDONED_ANNOTATION: rfc3339(tx.now)}},
    }
    writes.change(tx, node.ref, patches.read_patch(patches.MERGE, change, BY_NAME["node"]), options, References(tx))


def _outcomes(tx: Tx, drain: Drain, *, abort_moves: bool) -> Iterator[Outcome]:
    """The jobs of the drain and of the node, by name. Once the drain is over, only those that still move."""
    node = drain.spec.node
    here = {claim.owner for claim in ledger.list_allocations(tx, node=node) if claim.owner.kind == "job"}
    known = {job_ref(one.job_id, one.project): one for one in drain.status.jobs}
    for ref in sorted(here | known.keys()):
        job = resources.find(tx, ref)
        if not isinstance(job, Job):
            if drain.runs:
                yield Outcome(ref, "was deleted")
            continue
        labelled = resources.labelled(tx, "migration", JOB_UID_LABEL, job.uid, job.project)
        move = next((one for one in labelled if isinstance(one, Migration) and not one.status.over), None)
        if move is None and not drain.runs:
            continue
        if move is not None:
            yield _of_move(drain, ref, move, abort_moves=abort_moves)
        elif ref in here:
            yield Outcome(ref, f"stays on {node}")
        else:
            yield Outcome(ref, f"has left: {known[ref].reason}")


def _of_move(drain: Drain, job: Ref, move: Migration, *, abort_moves: bool) -> Outcome:
    node, status = drain.spec.node, move.status
    own = move.labels.get(DRAIN_LABEL) == drain.uid
    if not has_had_turn(status.phase):
        if own or abort_moves:
            return Outcome(job, f"stays on {node}: its move had not begun", move)
        return Outcome(job, f"still moves away, as {move.ref} asks for")
    past = status.strategy is not None and is_past_return(status.strategy, status.phase)
    if abort_moves and not past:
        return Outcome(job, f"stays on {node}: its move to {status.target_node} is aborted", move)
    return Outcome(job, f"moves on to {status.target_node}: its move has begun")
