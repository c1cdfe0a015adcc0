"""Spares: a node that is kept ready until its first claim, which makes it an ordinary one for good."""

from __future__ import annotations

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.node import Node, NodeStatus, SpareStatus
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import InsufficientCapacity


def consume(tx: Tx, node: str) -> None:
    """Record the first claim on a spare. Does nothing for other nodes."""
    found = _find(tx, node)
    if found is None or not found.is_spare:
        return
    spare = (found.status.spare or SpareStatus()).model_copy(update={"consumed": True})
    resources.replace_status(tx, found, found.status.model_copy(update={"spare": spare}))


def check_unconsumed(tx: Tx, node: str) -> None:
    """Raises InsufficientCapacity if the spare has or had a claim, so that it must not be ended as a spare."""
    ledger.check_vacant(tx, node)
    found = _find(tx, node)
    if found is not None and not found.is_spare:
        raise InsufficientCapacity(node, f"{node} has had a job, and is an ordinary node since")


def tag(tx: Tx, node: str, fields: Document | None) -> None:
    """Change fields of the node's `spare`, or remove it if `fields` is None."""
    found = _find(tx, node)
    if found is None or found.deleting:
        return
    document = {name: value for name, value in found.document.items() if name != "spare"}
    if fields is not None:
        document["spare"] = {**found.document["spare"], **fields}
    resources.replace(tx, found, document=document)


def _find(tx: Tx, node: str) -> Node | None:
    """The node, if it is or was a spare."""
    found = resources.find(tx, Ref("node", node))
    return found if isinstance(found, Node) and found.spec.spare is not None else None


def spare_pool_of(_tx: Tx, node: Node) -> list[Ref]:
    return [] if node.spec.spare is None else [Ref("spare-pool", node.spec.pool)]


def spare_changed(before: Node, after: Node) -> bool:
    """Whether the node is a spare that has connected, been consumed, or changed its warmth or schedulability."""
    return after.spec.spare is not None and _state(before.status) != _state(after.status)


def _state(status: NodeStatus) -> tuple[object, ...]:
    return status.phase, status.spare, status.terminate, {block.reason for block in status.no_schedule}
