"""Conversion of allocations and devices to and from rows."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from rmctl.resources.canonical_json import canonical
from rmctl.resources.devices import Booking, Device
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation


def allocation_values(a: Allocation) -> dict[str, Any]:
    return {
        "id": a.id,
        "uid": a.uid,
        "owner_project": a.owner.project,
        "owner_name": a.owner.name,
        "instance": a.instance,
        "pool": a.pool,
        "node": a.node,
        "capacity_milli": a.capacity_milli,
        "cores": a.cores,
        "memory_mib": a.memory_mib,
        "ports": canonical(a.ports) if a.ports else "[]",
        "exclusive": int(a.exclusive),
        "kind": a.owner.kind,
        "devices": canonical([list(booking) for booking in a.devices]) if a.devices else "[]",
        "starts_at": a.starts_at,
        "ends_at": a.ends_at,
        "tenant": a.tenant,
        "lease": int(a.lease),
        "holder": a.holder,
        "inside": a.inside,
        "service": int(a.service),
    }


def allocation_of(row: Any) -> Allocation:
    return Allocation(
        id=row.id,
        uid=row.uid,
        owner=Ref(row.kind, row.owner_name, row.owner_project),
        instance=row.instance,
        pool=row.pool,
        node=row.node,
        capacity_milli=row.capacity_milli,
        cores=row.cores,
        memory_mib=row.memory_mib,
        ports=tuple(json.loads(row.ports)) if row.ports != "[]" else (),
        exclusive=bool(row.exclusive),
        devices=tuple(Booking(*booking) for booking in json.loads(row.devices)) if row.devices != "[]" else (),
        starts_at=row.starts_at,
        ends_at=row.ends_at,
        tenant=row.tenant,
        lease=bool(row.lease),
        holder=row.holder,
        inside=row.inside,
        service=bool(getattr(row, "service", 0)),  # older entries of the placement log have no such field
    )


def device_values(node: str, position: int, device: Device) -> dict[str, Any]:
    return {
        "node": node,
        "id": device.id,
        "class": device.kind,
        "attributes": canonical(device.attributes),
        "healthy": int(device.healthy),
        "bookable": int(device.bookable),
        "position": position,
        "numa": device.numa,
        "parent": device.parent,
        "links": canonical(device.links),
    }


def device_of(row: Mapping[str, Any]) -> Device:
    return Device(
        id=row["id"],
        kind=row["class"],
        attributes=json.loads(row["attributes"]),
        healthy=bool(row["healthy"]),
        bookable=bool(row["bookable"]),
        numa=row["numa"],
        parent=row["parent"],
        links=json.loads(row["links"]),
    )
