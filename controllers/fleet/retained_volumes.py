"""Retains idle instances that may hold the only copy of a volume, and reports this on the node and pool."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.messages import counted
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.allocation import Allocation
from rmctl.store.capacity.volumes import VolumeOwner

RETAINED = "Retained"
MAX_NAMED_NODES = 5


def observe(node: Node, allocations: Sequence[Allocation], reader: FleetReader) -> Sequence[VolumeOwner]:
    """Return the owners of the volumes on the node. The lookup is skipped unless the instance could be idle."""
    in_use = any(not allocation.service for allocation in allocations)
    return () if in_use or node.spec.provider == "agent" or node.is_spare else reader.volume_owners_on(node.name)


def node_condition(node: Node, owners: Sequence[VolumeOwner]) -> Condition:
    """Return the Retained condition. The message omits job names, since it is visible to every project."""
    kinds = Counter(owner.ref.kind for owner in owners)
    totals = " and ".join(counted(count, kind) for kind, count in kinds.items())
    message = (
        f"is idle, but is retained because it holds volumes for {totals}. "
        f"Run `rmctl why node/{node.name}` to see how to release it"
    )
    return condition(RETAINED, True, "Volumes", message)


def pool_conditions(nodes: Iterable[Node]) -> Iterator[Condition]:
    names = sorted(node.name for node in nodes if is_retained(node.status.conditions))
    if names:
        listed = ", ".join(names[:MAX_NAMED_NODES]) + (", …" if len(names) > MAX_NAMED_NODES else "")
        message = f"{counted(len(names), 'idle instance')} retained past idleSeconds because of volumes: {listed}"
        yield condition(RETAINED, True, "Volumes", f"{message}. See `rmctl why node/{names[0]}`")


def is_retained(conditions: Iterable[Condition]) -> bool:
    return find(conditions, RETAINED) is not None
