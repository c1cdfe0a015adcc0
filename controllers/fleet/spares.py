"""Spare nodes, which are kept warm and idle until their first allocation permanently makes them regular nodes."""

from __future__ import annotations

from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.node import Node, NodeStatus, SpareStatus
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import InsufficientCapacity


def consume(tx: Tx, node: str) -> None:
    """Mark a spare node as consumed when it receives its first allocation. Does nothing for other nodes."""
    spare_node = _find(tx, node)
    if spare_node is None or not spare_node.is_spare:
        return
    spare = (spare_node.status.spare or SpareStatus()).model_copy(update={"consumed": True})
    resources.replace_status(tx, spare_node, spare_node.status.model_copy(update={"spare": spare}))


def check_unconsumed(tx: Tx, node: str) -> None:
    """Raise InsufficientCapacity if the node has ever had an allocation, and so must not be terminated as a spare."""
    ledger.check_vacant(tx, node)
    spare_node = _find(tx, node)
    if spare_node is not None and not spare_node.is_spare:
        raise InsufficientCapacity(node, f"{node} has run a job and is no longer a spare")


def convert(tx: Tx, name: str, fields: Document) -> None:
    node = resources.by_name(tx, Node, name)
    if node is not None and not node.deleting:
        resources.replace(tx, node, document={**node.document, "spare": fields})


def tag(tx: Tx, node: str, fields: Document | None) -> None:
    """Update fields in the node's `spec.spare`, or remove `spec.spare` entirely if `fields` is None."""
    spare_node = _find(tx, node)
    if spare_node is None or spare_node.deleting:
        return
    document = {name: value for name, value in spare_node.document.items() if name != "spare"}
    if fields is not None:
        document["spare"] = {**spare_node.document["spare"], **fields}
    resources.replace(tx, spare_node, document=document)


def _find(tx: Tx, node: str) -> Node | None:
    """Return the node if it is or was a spare, or None otherwise."""
    resource = resources.find(tx, Ref("node", node))
    return resource if isinstance(resource, Node) and resource.spec.spare is not None else None


def spare_pool_of(_tx: Tx, node: Node) -> list[Ref]:
    return [] if node.spec.spare is None else [Ref("spare-pool", node.spec.pool)]


def spare_changed(before: Node, after: Node) -> bool:
    """Return True if the node is a spare and its phase, spare status, termination or schedulability has changed."""
    return after.spec.spare is not None and _state(before.status) != _state(after.status)


def _state(status: NodeStatus) -> tuple[object, ...]:
    return status.phase, status.spare, status.terminate, {block.reason for block in status.no_schedule}
