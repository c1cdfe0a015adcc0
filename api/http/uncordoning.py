"""Uncordons a node, cancelling its drain, its interruption and any pending migrations in the same transaction."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from rmctl.api.http.access import audit
from rmctl.api.http.problems import conflict
from rmctl.api.http.queries import WriteOptions
from rmctl.api.http.resources import patches, writes
from rmctl.api.http.write_rules.references import References
from rmctl.controllers.fleet import drains
from rmctl.controllers.workloads.move_phases import has_had_turn, is_irreversible
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import Name, quoted
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.drain import DRAIN_LABEL, Drain
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.migration import JOB_UID_LABEL, Migration
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref, job_display_name, job_ref
from rmctl.resources.records.allocation import DRAINING, POOL_CORDONS
from rmctl.resources.registry import BY_NAME
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

UNCORDONED_ANNOTATION = "rmctl/uncordoned"
"""The time of the last uncordon.

Every uncordon writes it, which forces a conflict with any concurrent reconcile that is about to terminate the instance.
"""


class UncordonOutcome(NamedTuple):
    """The effect of an uncordon on one job. `aborts` is the migration to abort, if any."""

    job: Ref
    message: str
    aborts: Migration | None = None


def uncordon(tx: Tx, name: str, options: WriteOptions, by: str, *, abort_moves: bool) -> Document:
    """Uncordon a node, unless it is already schedulable. Raises a conflict if its instance is being terminated."""
    node = resources.get(tx, Ref("node", name))
    assert isinstance(node, Node)
    if node.status.terminate is not None:
        at = rfc3339(float(int(node.status.terminate.issued_at)))
        requested = f"instance termination was requested at {at}"
        raise conflict(node.ref, f"{requested} and cannot be cancelled; run {quoted('why', node.ref)} for progress")
    drain = resources.by_name(tx, Drain, name)
    is_cordoned = any(row.reason in (DRAINING, *POOL_CORDONS, "cordoned") for row in ledger.block_rows(tx, name))
    scheduled_at = None if drain is None else drain.scheduled_at
    if not is_cordoned and scheduled_at is None and (drain is None or not drain.is_active):
        return {"node": name, "outcome": "unchanged", "jobs": []}
    outcomes = () if drain is None else tuple(_outcomes(tx, drain, abort_moves=abort_moves))
    for outcome in outcomes:
        if outcome.aborts is not None:
            abort = {"reason": f"{by} uncordoned {name}"}
            resources.replace(tx, outcome.aborts, document={**outcome.aborts.document, "abort": abort})
    _write_node(tx, node, options)
    drains.reopen(tx, name, f"{by} uncordoned the node")
    audit.record(tx, node.ref, node.uid, "uncordoned the node", by=by)
    jobs = [
        {"job": job_display_name(outcome.job.name), "project": outcome.job.project, "message": outcome.message}
        for outcome in outcomes
    ]
    cancelled = {} if scheduled_at is None else {"cancelledDrainAt": rfc3339(scheduled_at)}
    return {"node": name, "outcome": "uncordoned", "jobs": jobs, **cancelled}


def _write_node(tx: Tx, node: Node, options: WriteOptions) -> None:
    change = {
        "spec": {"cordoned": None, "cordonReason": None},
        "metadata": {"annotations": {UNCORDONED_ANNOTATION: rfc3339(tx.now)}},
    }
    writes.change(tx, node.ref, patches.read_patch(patches.MERGE, change, BY_NAME["node"]), options, References(tx))


def _outcomes(tx: Tx, drain: Drain, *, abort_moves: bool) -> Iterator[UncordonOutcome]:
    """Yield an outcome for each job that is part of the drain or is on the node, sorted by name.

    Once the drain has finished, include only the jobs that are still migrating.
    """
    node = drain.spec.node
    on_node = {claim.owner for claim in ledger.list_allocations(tx, node=node) if claim.owner.kind == "job"}
    drain_jobs = {job_ref(entry.job_id, entry.project): entry for entry in drain.status.jobs}
    for ref in sorted(on_node | drain_jobs.keys()):
        job = resources.find(tx, ref)
        if not isinstance(job, Job):
            if drain.is_active:
                yield UncordonOutcome(ref, "was deleted")
            continue
        labelled = resources.labelled(tx, "migration", JOB_UID_LABEL, job.uid, job.project)
        move = next(
            (
                migration
                for migration in labelled
                if isinstance(migration, Migration) and not migration.status.is_finished
            ),
            None,
        )
        if move is None and not drain.is_active:
            continue
        is_evicted = ref in drain_jobs and drain_jobs[ref].status == "terminated"
        if move is not None:
            yield _migration_outcome(drain, ref, move, abort_moves=abort_moves)
        elif ref not in on_node:
            yield UncordonOutcome(ref, f"has left the node: {drain_jobs[ref].reason}")
        elif job.status.phase == "stopping" or (is_evicted and drain.should_stop_jobs(tx.now)):
            yield UncordonOutcome(ref, "has already been told to stop, which cannot be undone")
        else:
            yield UncordonOutcome(ref, f"stays on {node}")


def _migration_outcome(drain: Drain, job: Ref, move: Migration, *, abort_moves: bool) -> UncordonOutcome:
    node, status = drain.spec.node, move.status
    from_drain = move.labels.get(DRAIN_LABEL) == drain.uid
    if not has_had_turn(status.phase):
        if from_drain or abort_moves:
            return UncordonOutcome(job, f"stays on {node}: its move had not started", move)
        return UncordonOutcome(job, f"will still move, as requested by {move.ref}")
    past_return = is_irreversible(status)
    if abort_moves and not past_return:
        return UncordonOutcome(job, f"stays on {node}: its move to {status.target_node} was aborted", move)
    abort = "" if past_return else f"; to abort it, run {quoted('migration abort', Name(move.ref), '--reason', 'TEXT')}"
    return UncordonOutcome(job, f"is still moving to {status.target_node}: its move has already started{abort}")
