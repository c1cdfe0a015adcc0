"""Why none of a tier's instance types can be launched for a request, in a few clauses however many types there are."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.placement.policy import Shape
from rmctl.placement.request import Request

MAX_NAMED_TYPES = 4


def wants_gpus(request: Request) -> bool:
    return any(ask.kind == "gpu" for ask in (*request.devices, *request.group_devices))


def summarize(request: Request, shapes: Sequence[Shape], reasons: Sequence[str]) -> list[str]:
    """`reasons` has the refusal of each shape. Of many, name the first type that would fit, or else the closest."""
    if len(shapes) <= MAX_NAMED_TYPES:
        return list(reasons)
    refusals = list(zip(shapes, reasons, strict=True))
    closed = [reason for shape, reason in refusals if reason == shape.closed]
    if len(closed) > 1:
        return [f"all {len(closed)} instance types that fit are unavailable, and for the first, {closed[0]}"]
    if closed:
        return closed
    _, reason = max(refusals, key=lambda refusal: _closeness(request, refusal[0]))
    return [f"none of its {len(shapes)} instance types fits, and of the closest, {reason}"]


def _closeness(request: Request, shape: Shape) -> tuple[object, ...]:
    """A type with devices if any are wanted; then the first that is large enough, or else the largest."""
    devices = 0 if shape.board is None or request.want is None else len(shape.board.ids)
    is_large_enough = shape.capacity.covers(request.asked)
    is_eligible = not shape.gpu_only or wants_gpus(request)
    return (is_eligible, devices, is_large_enough, () if is_large_enough else tuple(shape.capacity))
