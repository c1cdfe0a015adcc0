"""Devices on the pages: those of the fleet by pool and model, and those of one node with their users."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rmctl.api.http.pages.render import address
from rmctl.controllers.fleet.status_index import Line
from rmctl.resources.devices import WHOLE
from rmctl.resources.names import shown
from rmctl.store.capacity import device_bookings, device_counts, ledger
from rmctl.store.capacity.device_counts import Alike, model_of
from rmctl.store.db.transaction import Tx


class Model(NamedTuple):
    """The devices of one model in a pool."""

    pool: str
    name: str
    number: int
    booked: int
    free: int
    unhealthy: int
    unhealthy_on: tuple[str, ...]


class User(NamedTuple):
    """`starts_at` is 0 unless the booking has yet to begin."""

    name: str
    percent: float
    starts_at: float
    href: str


class NodeDevice(NamedTuple):
    id: str
    model: str
    state: str
    users: tuple[User, ...]


def count_models(tx: Tx, nodes: Iterable[Line]) -> tuple[Model, ...]:
    pools = {node.stored_name: node.pool for node in nodes}
    groups: dict[tuple[str, str], list[Alike]] = {}
    for alike in device_counts.list_all(tx):
        if alike.node in pools:
            groups.setdefault((pools[alike.node], f"{alike.sort} {alike.model}".strip()), []).append(alike)
    found = []
    for (pool, name), group in sorted(groups.items()):
        number, free = sum(one.number for one in group), sum(one.free for one in group)
        unhealthy, where = sum(one.unhealthy for one in group), sorted({one.node for one in group if one.unhealthy})
        found.append(Model(pool, name, number, number - free - unhealthy, free, unhealthy, tuple(where)))
    return tuple(found)


def list_devices(tx: Tx, node: str) -> tuple[NodeDevice, ...]:
    users: dict[str, list[User]] = {}
    for claim in ledger.list_allocations(tx, node=node):
        owner, later = claim.owner, claim.starts_at if claim.starts_at and claim.starts_at > tx.now else 0.0
        for booking in claim.devices:
            href = address(owner.kind, owner.name, owner.project)
            user = User(shown(owner.kind, owner.name), booking.units * 100 / WHOLE, later, href)
            users.setdefault(booking.device, []).append(user)
    found = []
    for device in device_bookings.devices_of(tx, node):
        using = tuple(users.get(device.id, ()))
        usual = "booked" if using else "free" if device.bookable else "not bookable"
        model = f"{device.kind} {model_of(device.attributes)}".strip()
        found.append(NodeDevice(device.id, model, usual if device.healthy else "unhealthy", using))
    return tuple(found)
