"""Reduces a placement result to the form that the reference placer returns."""

from __future__ import annotations

from rmctl.placement import Placed, Provision, Unschedulable


def plain(result):
    match result:
        case Placed(node=node, tier=tier, violated=violated, devices=devices, inside=inside):
            reservation = None if inside is None else (inside.reservation, inside.end)
            return ("placed", node, tier, violated, tuple((device.id, device.units) for device in devices), reservation)
        case Provision(tier=tier, shape=shape, zones=zones, violated=violated):
            return ("machine", tier, shape.instance_type, zones, violated)
        case Unschedulable(reason=reason):
            return ("no", reason)
