"""The filters: each one keeps a node with None, or refuses it with a reason for people."""

# ruff: noqa: ARG001  all filters have the same signature, whatever they read

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

from rmctl.placement import wording
from rmctl.placement.claims import devices_on
from rmctl.placement.context import PlanContext
from rmctl.placement.node import NodeView
from rmctl.placement.request import ANY_VALUE, Request, label_text, spoken, spoken_to
from rmctl.resources.records.allocation import DRAINING, UNUSABLE

DEDICATED = "dedicated="
Filter = Callable[[Request, NodeView, PlanContext], str | None]


class Rejection(NamedTuple):
    """Why one node is refused. The text follows the name of the node: `is cordoned`."""

    node: str
    filter: str
    text: str


def refusal(request: Request, node: NodeView, context: PlanContext) -> Rejection | None:
    """The first filter that refuses this node; None if all keep it."""
    return next(_rejections(request, node, context), None)


def refusals(request: Request, node: NodeView, context: PlanContext) -> tuple[Rejection, ...]:
    """All filters that refuse this node; the first one is counted. Plugins see only nodes that all others keep."""
    return tuple(_rejections(request, node, context))


def _rejections(request: Request, node: NodeView, context: PlanContext) -> Iterator[Rejection]:
    node = node.over(request)
    kept = True
    for name, rule in FILTERS:
        reason = rule(request, node, context)
        if reason is not None:
            kept = False
            yield Rejection(node.name, name, reason)
    if not kept or context.plugins is None:
        return
    refused = context.plugins.refusal(request, node)
    if refused is not None:
        yield Rejection(node.name, refused[0], wording.refused_by(*refused))
        return
    reason = pick(request, node, context)
    if reason is not None:
        yield Rejection(node.name, "pick", reason)


def pin(request: Request, node: NodeView, context: PlanContext) -> str | None:
    if request.pin is None or request.pin == node.name:
        return None
    return wording.excluded(f"the job is pinned to {request.pin}")


def pool(request: Request, node: NodeView, context: PlanContext) -> str | None:
    return None if node.pool == request.pool else f"is in pool {node.pool}"


def tier(request: Request, node: NodeView, context: PlanContext) -> str | None:
    return None if node.tier == context.tier.name else wording.outside_tiers(node.tier)


def excluded(request: Request, node: NodeView, context: PlanContext) -> str | None:
    why = request.excluded.get(node.name)
    return None if why is None else wording.excluded(why)


def schedulable(request: Request, node: NodeView, context: PlanContext) -> str | None:
    """The first reason against new jobs that the request does not tolerate.

    It tolerates its own tenant's dedication. A lease of the whole node tolerates everything but dedications and drains,
    and a node service everything but an unusable node.
    """
    for reason in node.no_schedule:
        if request.service and reason not in UNUSABLE:
            continue
        if request.lease and reason != DRAINING and not reason.startswith(DEDICATED):
            continue
        if request.tenant is None or reason != f"{DEDICATED}{request.tenant}":
            return wording.closed(reason)
    return None


def accepts_some_tenant(no_schedule: Sequence[str]) -> bool:
    """Whether some tenant could be placed there: the node has no such reason, or only one dedication."""
    return not no_schedule or (len(no_schedule) == 1 and no_schedule[0].startswith(DEDICATED))


def reserved(request: Request, node: NodeView, context: PlanContext) -> str | None:
    if node.spare is None or not node.spare.exclusive or not node.unconsumed_spare:
        return None
    if request.override_reservation or request.service:
        return None
    if request.template in node.spare.reserved_for:
        return None
    return f"is reserved for template {' or '.join(node.spare.reserved_for)}"


def labels(request: Request, node: NodeView, context: PlanContext) -> str | None:
    for key, value in request.labels.items():
        found = node.label(key)
        if found is None or value not in (ANY_VALUE, found):
            return f"lacks {label_text(key, value)}"
    return None


def fits(request: Request, node: NodeView, context: PlanContext) -> str | None:
    return wording.shortage(node.free, request.asked)


def ports(request: Request, node: NodeView, context: PlanContext) -> str | None:
    for port in request.asked_ports:
        if port in node.taken_ports:
            return wording.port_in_use(port)
    return None


def devices(request: Request, node: NodeView, context: PlanContext) -> str | None:
    return _device_reason("fits", request, node, context)


def topology(request: Request, node: NodeView, context: PlanContext) -> str | None:
    return _device_reason("topology", request, node, context)


def pick(request: Request, node: NodeView, context: PlanContext) -> str | None:
    return _device_reason("pick", request, node, context)


def _device_reason(name: str, request: Request, node: NodeView, context: PlanContext) -> str | None:
    if request.want is None:
        return None
    found = devices_on(request, node, binpack=context.tier.packing == "binpack", plugins=context.plugins)
    return found.reason if found.filter == name else None


def exclusive(request: Request, node: NodeView, context: PlanContext) -> str | None:
    """Refuses a node that another job has to itself, and a node with other jobs to a job that needs its own."""
    if not node.owners or request.service:
        return None
    held = node.holders - request.allies
    if held:
        return wording.used_exclusively(spoken_to(request, min(held)))
    if request.exclusive and node.owners - request.allies:
        return wording.SHARED
    return None


def separate(request: Request, node: NodeView, context: PlanContext) -> str | None:
    here = request.separate & node.owners
    return wording.excluded(f"the job must avoid {spoken(min(here))}") if here else None


def together(request: Request, node: NodeView, context: PlanContext) -> str | None:
    if context.group is None or node.name in context.group:
        return None
    return wording.excluded(context.group_reason)


def zone(request: Request, node: NodeView, context: PlanContext) -> str | None:
    """Every placed peer has a claim in this node's zone. A peer that is being moved may be in two zones."""
    if request.same_zone != "hard":
        return None
    for owner, zones in context.zones:
        if node.zone not in zones:
            where = f"in zone {min(zones)}" if min(zones) else "outside of all zones"
            return wording.excluded(f"the job must join {spoken(owner)} {where}")
    return None


FILTERS: tuple[tuple[str, Filter], ...] = (
    ("pin", pin),
    ("pool", pool),
    ("tier", tier),
    ("excluded", excluded),
    ("schedulable", schedulable),
    ("reserved", reserved),
    ("labels", labels),
    ("fits", fits),
    ("ports", ports),
    ("fits", devices),
    ("topology", topology),
    ("exclusive", exclusive),
    ("separate", separate),
    ("together", together),
    ("zone", zone),
)
