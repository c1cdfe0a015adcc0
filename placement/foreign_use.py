"""Prefers GPUs that no outside process is filling. Such a GPU is still used if no other fits."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace

from rmctl.placement.fleet import FleetView
from rmctl.placement.node import NodeView
from rmctl.placement.request import Request
from rmctl.placement.result import Placed, Plan
from rmctl.resources.devices import FOREIGN_USE
from rmctl.resources.selectors import Selector, parse

UNUSED = parse(f"!{FOREIGN_USE}").expressions


def avoiding_foreign_use(find: Callable[[Request], Plan], request: Request, fleet: FleetView) -> Plan:
    """Plan again without such GPUs if necessary. That must not cost the job its reservation or a resilience flag."""
    first = find(request)
    placed = first.outcome
    if not (request.devices and isinstance(placed, Placed)):
        return first
    if not list_in_foreign_use(fleet.node(placed.node), [device.id for device in placed.devices]):
        return first
    asks = tuple(replace(ask, selector=Selector((*ask.selector.expressions, *UNUSED))) for ask in request.devices)
    second = find(replace(request, devices=asks))
    other = second.outcome
    if isinstance(other, Placed) and other.inside == placed.inside and len(other.violated) <= len(placed.violated):
        return second
    return first


def list_in_foreign_use(node: NodeView | None, devices: Collection[str]) -> list[str]:
    if node is None or node.board is None:
        return []
    pairs = zip(node.board.ids, node.board.layout.attributes, strict=True)
    return [name for name, attributes in pairs if FOREIGN_USE in attributes and name in devices]
