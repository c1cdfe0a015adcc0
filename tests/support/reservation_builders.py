"""Builders for reservations, and for the GPU nodes that they book."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from rmctl.resources.kinds.reservation import Reservation, ReservationSpec, ReservationStatus
from rmctl.resources.names import Ref
from tests.support.placement_gpus import a_gpu_node

GPUS = [{"class": "gpu", "count": 8, "topology": "nvlink-all"}]
LIMITS = {"rmctl/cap.devices.limits": "1"}


def a_reservation(**spec: Any) -> Reservation:
    document = {"pool": "local", **({} if spec.keys() & {"amounts", "wholeNode"} else {"devices": GPUS}), **spec}
    parsed = ReservationSpec.model_validate(document)
    return Reservation(Ref("reservation", "big", "default"), "r", 1, 1, parsed, ReservationStatus(), document)


def a_node(name: str, **fields: Any):
    labels = {**LIMITS, **fields.pop("labels", {})}
    return replace(a_gpu_node(name, labels=labels, **fields), pool="local")
