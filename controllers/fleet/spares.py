"""Spare nodes, which an allocation takes, and which the first start permanently turns into regular nodes."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node, NodeStatus, SpareStatus
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.allocation import Allocation
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.errors import InsufficientCapacity


def take(tx: Tx, allocation: Allocation) -> None:
    """Attribute a spare to the owner of its first allocation. Does nothing for other nodes."""
    node = _find(tx, allocation.node)
    if node is not None and node.is_spare:
        returnable, now = not _is_active_booking(allocation, tx.now), whole_milliseconds(tx.now)
        _update(tx, node, consumed=True, taken_by=allocation.uid, taken_at=now, returnable=returnable)


def note_start(tx: Tx, instance: Instance) -> None:
    """Make a spare a regular node for good, even if the report arrives after its allocation was released."""
    node = _find(tx, instance.node)
    if node is None or not node.is_unused_spare:
        return
    job = resources.by_uid(tx, instance.uid)
    if isinstance(job, Job) and not job.spec.node_service:
        # The job may be gone before the node's next reconcile, and the spare's wait must not count as idle time.
        spare = updated(node.status.spare or SpareStatus(), consumed=True, returnable=False)
        resources.replace_status(tx, node, updated(node.status, spare=spare, idle_since=None))


def current_status(node: Node, allocations: Sequence[Allocation], now: float) -> SpareStatus:
    """Return the spare's status, given its allocations other than those of node services."""
    if is_given_back(node, allocations):
        return SpareStatus()
    spare = node.status.spare or SpareStatus()
    returnable = spare.returnable and not any(_is_active_booking(each, now) for each in allocations)
    return updated(spare, consumed=bool(allocations) or spare.consumed, returnable=returnable)


def is_given_back(node: Node, allocations: Sequence[Allocation]) -> bool:
    """A node that is out of reach may have started something without reporting it."""
    return node.is_returnable_spare and not allocations and not node.status.is_unresponsive


def _is_active_booking(allocation: Allocation, now: float) -> bool:
    """A reservation's holder may use the node without a job."""
    return allocation.owner.kind == "reservation" and (allocation.starts_at or 0.0) <= whole_milliseconds(now)


def _update(tx: Tx, node: Node, **fields: object) -> None:
    spare = updated(node.status.spare or SpareStatus(), **fields)
    resources.replace_status(tx, node, updated(node.status, spare=spare))


def check_unconsumed(tx: Tx, node: str) -> None:
    """Raise InsufficientCapacity if the node is taken or has been used, and so must not be terminated as a spare."""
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


def spare_pool_of(tx: Tx, node: Node) -> list[Ref]:
    """The removal of any instance may give a full tier the headroom for a spare."""
    ref = Ref("spare-pool", node.spec.pool)
    if node.spec.spare is not None or (node.spec.provider != "agent" and resources.contains(tx, ref)):
        return [ref]
    return []


def spare_changed(before: Node, after: Node) -> bool:
    """Return True if the node is a spare and its phase, spare status, termination or schedulability has changed."""
    return after.spec.spare is not None and _state(before.status) != _state(after.status)


def _state(status: NodeStatus) -> tuple[object, ...]:
    return status.phase, status.spare, status.terminate, {block.reason for block in status.no_schedule}
