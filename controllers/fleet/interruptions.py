"""Stores notices of interruptions, at most one for each node."""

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


class Recorded(NamedTuple):
    """`unchanged`: the same notice, or a weaker one than the node has already."""

    interruption: Interruption
    outcome: Literal["created", "changed", "unchanged"]


def record(tx: Tx, node: str, document: Document) -> Recorded:
    """Store a notice for a node and close the node; `document` is its spec, in which the node need not be named.

    A new notice changes an interruption that is in force, and replaces one that is over. An agent may repeat a notice
    at any time, also after its interruption is over.
    """
    ref = Ref("interruption", node)
    notice = InterruptionSpec.model_validate({**document, "node": node})
    found = resources.find(tx, ref)
    if isinstance(found, Interruption):
        is_same = _is_same(found.spec, notice)
        if is_same and notice.source == "agent":
            return Recorded(found, "unchanged")
        if found.in_force and (is_same or _is_weaker(notice, found.spec)):
            events.add(tx, found.ref, found.uid, notice.event())  # no reconcile will see this notice
            return Recorded(found, "unchanged")
        if found.in_force:
            stored = resources.replace(tx, found, document={**found.document, **document})
            assert isinstance(stored, Interruption)
            return Recorded(stored, "changed")
        resources.drop_finalizers(tx, found)
    made = resources.create(tx, ref, {**document, "node": node})
    assert isinstance(made, Interruption)
    return Recorded(made, "created")


def _is_same(known: InterruptionSpec, notice: InterruptionSpec) -> bool:
    """A notice is identified by its deadline, and without one by its time."""
    if known.kind != notice.kind or known.deadline != notice.deadline:
        return False
    return notice.deadline is not None or (notice.noticed_at is not None and notice.noticed_at == known.noticed_at)


def _is_weaker(notice: InterruptionSpec, known: InterruptionSpec) -> bool:
    return notice.kind == "rebalance" and known.kind == "spot-interruption"


def sync_block(tx: Tx, interruption: Interruption) -> None:
    """The node stops taking jobs in the transaction that stores the notice, not at the first reconcile."""
    change = ledger.block if interruption.in_force else ledger.unblock
    change(tx, interruption.name, DRAINING, str(interruption.ref))


def remove_block(tx: Tx, interruption: Interruption) -> None:
    ledger.unblock(tx, interruption.name, DRAINING, str(interruption.ref))


def of_node(_tx: Tx, node: Node) -> list[Ref]:
    return [Ref("interruption", node.name)] if INTERRUPTION_LABEL in node.labels else []
