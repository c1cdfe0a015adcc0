"""Stores interruption notices, at most one per node."""

from __future__ import annotations

from typing import Literal, NamedTuple

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.interruption import INTERRUPTION_LABEL, Interruption, InterruptionSpec
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import DRAINING
from rmctl.store import events, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx


class InterruptionResult(NamedTuple):
    """The result of storing an interruption notice.

    The outcome is `unchanged` if the notice is a duplicate, or is less severe than the stored one.
    """

    interruption: Interruption
    outcome: Literal["created", "changed", "unchanged"]


def record(tx: Tx, node: str, document: Document) -> InterruptionResult:
    """Store an interruption notice and cordon the node. `document` is the spec, and may omit the node name.

    A new notice updates an active interruption and replaces a finished one. An agent may resend a notice at any time,
    even after the interruption has finished.
    """
    ref = Ref("interruption", node)
    notice = InterruptionSpec.model_validate({**document, "node": node})
    existing = resources.find(tx, ref)
    if isinstance(existing, Interruption):
        is_same = _is_same(existing.spec, notice)
        if is_same and notice.source == "agent":
            return InterruptionResult(existing, "unchanged")
        if existing.is_active and (is_same or _is_weaker(notice, existing.spec)):
            events.add(tx, existing.ref, existing.uid, notice.event())  # no reconcile will see this notice
            return InterruptionResult(existing, "unchanged")
        if existing.is_active:
            stored = resources.replace(tx, existing, document={**existing.document, **document})
            assert isinstance(stored, Interruption)
            return InterruptionResult(stored, "changed")
        resources.drop_finalizers(tx, existing)
    created = resources.create(tx, ref, {**document, "node": node})
    assert isinstance(created, Interruption)
    return InterruptionResult(created, "created")


def _is_same(existing: InterruptionSpec, notice: InterruptionSpec) -> bool:
    """Return True if both notices have the same kind and deadline or, without a deadline, the same detection time."""
    if existing.kind != notice.kind or existing.deadline != notice.deadline:
        return False
    return notice.deadline is not None or (notice.noticed_at is not None and notice.noticed_at == existing.noticed_at)


def _is_weaker(notice: InterruptionSpec, existing: InterruptionSpec) -> bool:
    return notice.kind == "rebalance" and existing.kind == "spot-interruption"


def sync_block(tx: Tx, interruption: Interruption) -> None:
    """Cordon the node while the interruption is active and lift the cordon afterwards, without a reconcile."""
    change = ledger.block if interruption.is_active else ledger.unblock
    change(tx, interruption.name, DRAINING, str(interruption.ref))


def remove_block(tx: Tx, interruption: Interruption) -> None:
    ledger.unblock(tx, interruption.name, DRAINING, str(interruption.ref))


def of_node(_tx: Tx, node: Node) -> list[Ref]:
    return [Ref("interruption", node.name)] if INTERRUPTION_LABEL in node.labels else []
