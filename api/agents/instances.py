"""The instances that nodes report: which node may report them, and how they are stored."""

from __future__ import annotations

from typing import NamedTuple

from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.store import effects, nodes, queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

ANSWER_SECONDS = 0.5
"""A report waits so long for the answer to its start, which follows it and wakes the job: one pass sees both."""
RANK = {state: rank for rank, state in enumerate(("prepared", "starting", "running", "ready", "stopping", "exited"))}


class Standing(NamedTuple):
    """The facts that the store has about an instance that a node reports."""

    known: Instance | None
    ours: bool
    """The node may report on it: it is stored as running there, or capacity is claimed for its job there.

    A start that was ordered there counts too: the job may have released its capacity before the first report came.
    """
    claimed: bool
    """Capacity is claimed for it there."""


def standing(tx: Tx, node: str, uid: str, instance: str) -> Standing:
    known = next((i for i in nodes.list_instances(tx, uid=uid) if i.id == instance), None)
    claims = [claim for claim in ledger.list_allocations(tx, uid=uid) if claim.node == node]
    ours = bool(claims) or _is_ordered(tx, node, uid, instance) if known is None else known.node == node
    return Standing(known, ours, any(claim.instance == instance for claim in claims))


def _is_ordered(tx: Tx, node: str, uid: str, instance: str) -> bool:
    return resources.by_uid(tx, uid) is not None and any(
        effect.target == node and effect.request.get("instance") == instance for effect in effects.list_of(tx, uid)
    )


def put_newer(tx: Tx, instance: Instance, known: Instance | None) -> None:
    """Store the instance unless that would move it back to an earlier state; an exit is final."""
    if known is not None and (not known.alive or RANK[instance.state] < RANK[known.state]):
        return
    if known != instance:
        put_instance(tx, instance)


def put_instance(tx: Tx, instance: Instance) -> None:
    """Store the instance and wake its job. Its node is concerned only by an end: that may be a failure of the node."""
    nodes.put_instance(tx, instance)
    known = wake_job(tx, instance.uid, ANSWER_SECONDS if instance.alive and _awaits_answer(tx, instance) else 0.0)
    if instance.alive:
        return
    if not known:
        nodes.drop_instances(tx, instance.uid)
    queue.enqueue(tx, Ref("node", instance.node))


def _awaits_answer(tx: Tx, instance: Instance) -> bool:
    """Whether the first attempt to start the instance is under way."""
    return any(
        (one.kind, one.state, one.attempts, one.error) == ("StartJob", "pending", 1, None)
        and one.request.get("instance") == instance.id
        for one in effects.list_of(tx, instance.uid)
    )


def wake_job(tx: Tx, uid: str, seconds: float = 0.0) -> bool:
    """Returns whether the job exists."""
    job = resources.by_uid(tx, uid)
    if job is not None:
        queue.enqueue(tx, job.ref, tx.now + seconds)
    return job is not None
