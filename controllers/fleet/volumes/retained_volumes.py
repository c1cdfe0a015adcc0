"""Retains idle instances that may hold the only copy of a volume, and reports this on the node and pool."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.resources.commands import quoted
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.volume import ABANDON_ANNOTATION
from rmctl.resources.records.allocation import Allocation
from rmctl.resources.records.messages import counted
from rmctl.resources.status.health import UNUSED_VOLUMES
from rmctl.store.capacity.volumes import NodeData

RETAINED: Final = "Retained"
MAX_NAMED_NODES = 5


def observe(node: Node, allocations: Sequence[Allocation], reader: FleetReader) -> Sequence[NodeData]:
    """Return the data on a cloud instance. The lookup is skipped while the instance cannot be terminated anyway."""
    in_use = any(not allocation.service for allocation in allocations) and not node.status.is_unresponsive
    is_leaving = in_use and (drain := reader.by_name(Drain, node.name)) is not None and drain.is_active
    may_have_data = node.spec.provider != "agent" and node.status.boot_id is not None
    return reader.data_on(node.name) if may_have_data and (is_leaving or not in_use) else ()


def must_stay(node: Node, data: Sequence[NodeData]) -> bool:
    """Return True if the node holds persistent data that nobody has agreed to abandon."""
    is_abandoned = node.deleting and ABANDON_ANNOTATION in node.annotations
    return any(item.persistent for item in data) and not is_abandoned


def node_condition(node: Node, data: Sequence[NodeData]) -> Condition:
    """Return the Retained condition. The message omits names, since it is visible to every project."""
    is_unused = all(item.is_unused for item in data)
    directories = "host path" if is_unused else "job"
    kinds = Counter("volume" if item.ref.kind == "volume" else directories for item in data)
    totals = " and ".join(counted(count, kind) for kind, count in kinds.items())
    advice = f"Run {quoted('why', node.ref)} to see how to release it"
    if not is_unused:
        return condition(RETAINED, True, "Volumes", f"is retained because it holds the data of {totals}. {advice}")
    cost = describe_price(node)
    return condition(RETAINED, True, UNUSED_VOLUMES, f"is retained only for {totals} that no job uses{cost}. {advice}")


def describe_price(node: Node) -> str:
    """Return a clause with the instance's price, or nothing if that is unknown."""
    price = node.spec.price_per_hour
    return "" if price is None else f", at {price:g} per hour"


def pool_conditions(nodes: Iterable[Node]) -> Iterator[Condition]:
    names = sorted(node.name for node in nodes if is_retained(node.status.conditions))
    if names:
        listed = ", ".join(names[:MAX_NAMED_NODES]) + (", …" if len(names) > MAX_NAMED_NODES else "")
        message = f"{counted(len(names), 'idle instance')} retained past idleSeconds because of volumes: {listed}"
        yield condition(RETAINED, True, "Volumes", f"{message}. See {quoted('why', f'node/{names[0]}')}")


def is_retained(conditions: Iterable[Condition]) -> bool:
    retained = find(conditions, RETAINED)
    return retained is not None and retained.reason in ("Volumes", UNUSED_VOLUMES)
