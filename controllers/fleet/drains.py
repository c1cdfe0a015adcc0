"""Starts drains and tightens them, at most one for each node, and opens nodes again."""

from __future__ import annotations

from typing import Literal, NamedTuple

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.drain import DRAIN_TIMEOUT_MS, Drain
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.store import queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx


class Requested(NamedTuple):
    """`tightened`: the drain that ran already is forced now, or ends earlier. `unchanged`: it was as strict before."""

    drain: Drain
    outcome: Literal["created", "tightened", "unchanged"]


def request(tx: Tx, node: str, document: Document) -> Requested:
    """Drain a node; `document` is the spec of the drain, in which the node need not be named.

    A drain that runs already is kept with its start. It ends at the earlier of both ends, and stays forced once it was.
    A drain that has ended is replaced.
    """
    ref = Ref("drain", node)
    found = resources.find(tx, ref)
    if isinstance(found, Drain) and found.runs:
        stored = _tighten(tx, found, document)
        return Requested(stored, "unchanged" if stored is found else "tightened")
    if found is not None:
        resources.drop_finalizers(tx, found)
    made = resources.create(tx, ref, {**document, "node": node})
    assert isinstance(made, Drain)
    return Requested(made, "created")


def _tighten(tx: Tx, drain: Drain, document: Document) -> Drain:
    timeout = int(document.get("timeoutMs", DRAIN_TIMEOUT_MS))
    started = drain.created_at if drain.status.started is None else drain.status.started
    known = drain.status.ends_at
    present_end = started + drain.spec.timeout_ms / 1000 if known is None else known
    changes: Document = {}
    if tx.now + timeout / 1000 < present_end:
        changes["timeoutMs"] = max(int((tx.now - started) * 1000) + timeout, 0)
    if document.get("force") and not drain.spec.force:
        changes |= {"force": True, "reason": document.get("reason", "")}
    stored = resources.replace(tx, drain, document={**drain.document, **changes})
    assert isinstance(stored, Drain)
    return stored


def cancel(tx: Tx, node: str, reason: str) -> Drain | None:
    """End the drain of a node without terminating the machine. Returns None if there is none, or if it is done."""
    found = resources.find(tx, Ref("drain", node))
    if not isinstance(found, Drain) or found.spec.cancel or found.deleting or found.status.phase == "done":
        return None
    stored = resources.replace(tx, found, document={**found.document, "cancel": {"reason": reason}})
    assert isinstance(stored, Drain)
    return stored


def reopen(tx: Tx, node: str, reason: str) -> None:
    """Cancel the drain and the interruption of a node, and remove the reason for which it takes no jobs.

    The caller must write the row of the node in the same transaction: a pass that is about to terminate its machine
    then runs into a conflict.
    """
    cancel(tx, node, reason)
    notice = resources.find(tx, Ref("interruption", node))
    if isinstance(notice, Interruption) and notice.status.outcome is None and not notice.deleting:
        resources.replace_status(tx, notice, notice.status.model_copy(update={"outcome": "withdrawn"}))
        queue.enqueue(tx, notice.ref)
    for row in ledger.block_rows(tx, node):
        if row.reason == DRAINING:
            ledger.unblock(tx, node, DRAINING, row.cause)
    if resources.contains(tx, Ref("drain", node)):
        queue.enqueue(tx, Ref("drain", node))


def sync_block(tx: Tx, drain: Drain) -> None:
    """The node stops taking jobs in the transaction that creates its drain, not at the first reconcile."""
    change = ledger.block if drain.spec.cancel is None else ledger.unblock
    change(tx, drain.spec.node, DRAINING, str(drain.ref))
