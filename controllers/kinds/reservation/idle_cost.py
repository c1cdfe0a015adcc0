"""Reports what it costs to keep a reservation's cloud instances running until it starts."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.conditions import condition
from rmctl.resources.durations import HOUR
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.reservation import Reservation, ReservationStatus
from rmctl.resources.model import updated
from rmctl.resources.quantities import format_price
from rmctl.resources.records.messages import abridged

MAX_NAMED = 3


def observe(resource: Reservation, reader: FleetReader) -> Sequence[Node]:
    """Return the pool's cloud instances, if the reservation has yet to start."""
    if resource.spec.start is None or resource.spec.start <= reader.now:
        return ()
    return [node for node in reader.nodes(resource.spec.pool) if node.spec.instance is not None]


def report(resource: Reservation, instances: Sequence[Node], decision: Decision) -> Decision:
    """Add the `IdleCost` condition, and repeat its message in `Ready`."""
    status = decision.status
    if not isinstance(status, ReservationStatus) or status.phase != "booked" or status.start is None:
        return decision
    booked = {held.node for held in status.allocations}
    kept = [node for node in instances if node.name in booked]
    if not kept:
        return decision
    names = abridged([node.name for node in kept], MAX_NAMED)
    message = f"keeps {names} running until it starts, even if idle: {_describe_cost(resource, kept, status.start)}"
    conditions = [
        updated(each, message=f"{each.message}; it {message}") if each.type == "Ready" else each
        for each in status.conditions
    ]
    conditions.append(condition("IdleCost", True, "NotYet", message))
    return replace(decision, status=updated(status, conditions=tuple(conditions)))


def _describe_cost(resource: Reservation, nodes: Sequence[Node], start: float) -> str:
    per_hour = total = 0.0
    for node in nodes:
        price = node.spec.price_per_hour
        if price is None:
            return format_price(None)
        per_hour += price
        total += price * (start - max(resource.created_at, node.created_at)) / HOUR
    return f"{format_price(per_hour)}, up to {round(total, 2):g} in total"
