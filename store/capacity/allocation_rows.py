"""Converts allocations and devices to and from database rows."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from rmctl.resources.canonical_json import canonical
from rmctl.resources.counted import Counts, counts_of
from rmctl.resources.devices import Booking, Device
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation


def allocation_values(allocation: Allocation) -> dict[str, Any]:
    return {
        "id": allocation.id,
        "uid": allocation.uid,
        "owner_project": allocation.owner.project,
        "owner_name": allocation.owner.name,
        "instance": allocation.instance,
        "pool": allocation.pool,
        "node": allocation.node,
        "capacity_milli": allocation.capacity_milli,
        "cores": allocation.cores,
        "memory_mib": allocation.memory_mib,
        "ports": canonical(allocation.ports) if allocation.ports else "[]",
        "exclusive": int(allocation.exclusive),
        "kind": allocation.owner.kind,
        "devices": canonical([list(booking) for booking in allocation.devices]) if allocation.devices else "[]",
        "starts_at": allocation.starts_at,
        "ends_at": allocation.ends_at,
        "tenant": allocation.tenant,
        "lease": int(allocation.lease),
        "holder": allocation.holder or allocation.tenure,  # only a reservation has the one, and only a job the other
        "inside": allocation.inside,
        "service": int(allocation.service),
        "counted": canonical(dict(allocation.counted)) if allocation.counted else "{}",
        "personal": int(allocation.personal),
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
        holder=None if row.kind == "job" else row.holder,
        tenure=row.holder if row.kind == "job" else None,
        inside=row.inside,
        service=bool(getattr(row, "service", 0)),  # missing from older placement log entries
        counted=counted_of(row),
        personal=bool(getattr(row, "personal", 0)),
    )


def counted_of(row: Any) -> Counts:
    text = getattr(row, "counted", "{}")  # missing from older placement log entries
    return () if text == "{}" else counts_of(json.loads(text))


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
