"""Warns of a negated device selector whose key is misspelled. It matches everything, so no wait would reveal it."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.placement.devices.matching import aliases_of
from rmctl.resources.device_asks import DeviceAsk
from rmctl.resources.quoting import quoted
from rmctl.resources.suggestions import closest, did_you_mean
from rmctl.store import resources
from rmctl.store.capacity import device_bookings
from rmctl.store.db.transaction import Tx


def warn_of_unknown_keys(tx: Tx, pool: str, asks: Sequence[DeviceAsk]) -> list[str]:
    negated = {each.key for ask in asks for each in ask.selects.expressions if each.values and each.holds(None)}
    if not negated:
        return []
    known: set[str] = set()
    for node in resources.list_all(tx, "node"):
        for device in device_bookings.devices_of(tx, node.name) if node.spec.pool == pool else ():
            known.update(node.labels, device.attributes, aliases_of(device.attributes, device.numa))
    return [
        f"no device or node in the pool has the key {quoted(key)}, so the selector excludes nothing"
        f"{did_you_mean(closest(key, sorted(known)))}"
        for key in sorted(negated - known)
        if known
    ]
