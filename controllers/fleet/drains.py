"""Starts, updates and cancels drains, allowing at most one drain per node."""

from __future__ import annotations

from typing import Literal, NamedTuple

from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import instant
from rmctl.resources.kinds.drain import DRAIN_TIMEOUT_MS, Drain
from rmctl.resources.kinds.interruption import Interruption
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING, POOL_CORDONS
from rmctl.store import queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

SMALL_DRAIN_JOBS = 10
"""Up to this size, a drain is reconciled after every step of every move."""


class DrainResult(NamedTuple):
    """The result of a drain request.

    The outcome is `tightened` if a running drain became forced or now ends earlier, and `unchanged` if it was already
    at least as strict as the request.
    """

    drain: Drain
    outcome: Literal["created", "tightened", "unchanged"]


def request(tx: Tx, node: str, document: Document) -> DrainResult:
    """Drain a node. `document` is the drain's spec, and may omit the node name.

    If a drain is already running, it keeps its start time, uses the earlier of the two deadlines, and is forced if
    either request is forced. A finished or scheduled drain is replaced, and so is one with `targets`, which could
    give up.
    """
    ref = Ref("drain", node)
    existing = resources.find(tx, ref)
    if isinstance(existing, Drain) and existing.is_active and existing.spec.targets is None:
        stored = _tighten(tx, existing, document)
        return DrainResult(stored, "unchanged" if stored is existing else "tightened")
    if existing is not None:
        resources.drop_finalizers(tx, existing)
    created = resources.create(tx, ref, {**document, "node": node})
    assert isinstance(created, Drain)
    return DrainResult(created, "created")


def _tighten(tx: Tx, drain: Drain, document: Document) -> Drain:
    timeout = int(document.get("timeoutMs", DRAIN_TIMEOUT_MS))
    started = drain.created_at if drain.status.started is None else drain.status.started
    ends_at = drain.status.ends_at
    current_end = started + drain.spec.timeout_ms / 1000 if ends_at is None else ends_at
    changes: Document = {}
    is_precautionary = bool(document.get("precautionary"))
    if is_precautionary and drain.spec.force and not drain.spec.precautionary:
        return drain  # an earlier deadline would evict the jobs that a precaution spares
    if tx.now + timeout / 1000 < current_end:
        changes["timeoutMs"] = max(int((tx.now - started) * 1000) + timeout, 0)
    if document.get("force") and (not drain.spec.force or (drain.spec.precautionary and not is_precautionary)):
        changes |= {"force": True, "reason": document.get("reason", "")}
        if is_precautionary != drain.spec.precautionary:
            changes["precautionary"] = is_precautionary
    if document.get("moveVolumes"):
        changes["moveVolumes"] = True
    if "endAt" in document:
        changes |= {"endAt": document["endAt"], "whenEmpty": "keep"}
    stored = resources.replace(tx, drain, document={**drain.document, **changes})
    assert isinstance(stored, Drain)
    return stored


def cancel(tx: Tx, node: str, reason: str) -> Drain | None:
    """Cancel a node's drain without terminating the machine. Returns None if there is no drain to cancel."""
    drain = resources.find(tx, Ref("drain", node))
    if not isinstance(drain, Drain) or drain.spec.cancel or drain.deleting or drain.status.phase == "done":
        return None
    stored = resources.replace(tx, drain, document={**drain.document, "cancel": {"reason": reason}})
    assert isinstance(stored, Drain)
    return stored


def reopen(tx: Tx, node: str, reason: str) -> None:
    """Cancel a node's drain and interruption, and remove the scheduling block that they added.

    The caller must write the node's row in the same transaction, so that a reconcile that is about to terminate the
    instance fails with a conflict.
    """
    cancel(tx, node, reason)
    notice = resources.find(tx, Ref("interruption", node))
    if isinstance(notice, Interruption) and notice.status.outcome is None and not notice.deleting:
        resources.replace_status(tx, notice, updated(notice.status, outcome="withdrawn"))
        queue.enqueue(tx, notice.ref)
    for row in ledger.block_rows(tx, node):
        if row.reason in (DRAINING, *POOL_CORDONS):
            ledger.unblock(tx, node, row.reason, row.cause)
        if row.reason in POOL_CORDONS:
            queue.enqueue(tx, Ref("pool", row.cause.removeprefix("pool/")))
    if resources.contains(tx, Ref("drain", node)):
        queue.enqueue(tx, Ref("drain", node))


def is_spent(tx: Tx, drain: Drain, document: Document) -> bool:
    """Return True if applying `document` should create another drain, as it would once this one's record has expired.

    A scheduled drain takes place once, so only another `startAt` repeats it.
    """
    is_cordoned = any(row.reason == DRAINING for row in ledger.block_rows(tx, drain.spec.node))
    if drain.is_active or drain.scheduled_at is not None or is_cordoned or document.get("cancel") is not None:
        return False
    try:
        return document.get("startAt") is None or instant(document["startAt"]) != drain.spec.start_at
    except ValueError:  # the write reports it
        return False


def lift_own_block(tx: Tx, drain: Drain) -> None:
    """A drain with `targets` leaves no cordon behind, even if it is deleted."""
    if drain.spec.targets is not None:
        ledger.unblock(tx, drain.spec.node, DRAINING, str(drain.ref))


def sync_block(tx: Tx, drain: Drain) -> None:
    """Cordon the drained node, or lift the cordon if the drain was cancelled, without waiting for a reconcile."""
    if drain.scheduled_at is not None or drain.is_missed:
        return
    change = ledger.block if drain.spec.cancel is None else ledger.unblock
    change(tx, drain.spec.node, DRAINING, str(drain.ref))
