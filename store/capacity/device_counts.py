"""Fleet-wide device counts, by model and state."""

from __future__ import annotations

import json
from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

from sqlalchemy import and_, bindparam, case, exists, func, select

from rmctl.store.db.statements import prepared
from rmctl.store.db.tables import device_bookings, devices
from rmctl.store.db.transaction import Tx

_booked = exists().where(
    device_bookings.c.node == devices.c.node,
    device_bookings.c.device == devices.c.id,
    device_bookings.c.starts_at <= bindparam("now"),
)
_group_columns = (devices.c.node, devices.c["class"], devices.c.attributes)
_counts = prepared(
    select(
        *_group_columns,
        func.count().label("number"),
        func.count(case((and_(devices.c.healthy == 1, ~_booked), 1))).label("free"),
        func.count(case((devices.c.healthy == 0, 1))).label("unhealthy"),
    )
    .where(devices.c.bookable == 1)
    .group_by(*_group_columns)
)


class DeviceGroup(NamedTuple):
    """A node's bookable devices with identical attributes. `free` counts the healthy ones that nothing holds now."""

    node: str
    sort: str
    model: str
    number: int
    free: int
    unhealthy: int


def list_all(tx: Tx) -> tuple[DeviceGroup, ...]:
    return tuple(
        DeviceGroup(node, sort, _read_model(text), *numbers)
        for node, sort, text, *numbers in tx.execute(_counts, {"now": tx.now})
    )


def model_of(attributes: Mapping[str, str]) -> str:
    """Return the device's model, or an empty string if it reports none."""
    return attributes.get("gpuModel") or attributes.get("model") or ""


@lru_cache(maxsize=1024)
def _read_model(attributes: str) -> str:
    return model_of(json.loads(attributes))
