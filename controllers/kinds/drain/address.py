"""Finds whether a drain has to wait for the edge's address to leave the node."""

from __future__ import annotations

from rmctl.controllers.fleet.traffic import describe_obstacles
from rmctl.resources.kinds.address import Address
from rmctl.resources.kinds.drain import Drain, StayingAddress


def find_staying_address(drain: Drain, address: Address | None) -> StayingAddress | None:
    """Return the edge's address until another node reports it. The only edge node has nobody to wait for."""
    if address is None or (drain.spec.targets is not None and drain.spec.when_empty == "keep"):
        return None
    node, status = drain.spec.node, address.status
    is_leaving = not status.holders and drain.status.address is not None
    others = {*status.listed, *status.obstacles} - {node}
    if not others or not (status.holders == (node,) or is_leaving):
        return None
    if candidates := sorted(others - status.obstacles.keys()):
        return StayingAddress(name=address.name, reason=f"is moving to {' or '.join(candidates)}")
    problem = describe_obstacles(address.spec, {other: status.obstacles[other] for other in sorted(others)})
    return StayingAddress(name=address.name, reason=f"cannot move, because {problem}", obstacle="HoldsAddress")
