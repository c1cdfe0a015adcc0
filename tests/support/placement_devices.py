"""A brute-force reference for device assignment, which enumerates all assignments and picks the best."""

from __future__ import annotations

from dataclasses import replace
from fractions import Fraction
from itertools import combinations

from rmctl.resources.selectors import ANYTHING, format_selector
from tests.support.placement_windows import ALL, overlapping_claims, peak_usage

SCALE = 1 << 20
LINK_SCORES = {"NV": 10, "PIX": 8, "PXB": 6, "PHB": 4, "NODE": 2, "SYS": 0, "?": 5}
LINK_RANKING = ["?", "SYS", "NODE", "PHB", "PXB", "PIX", "NV"]


def asks_of(request):
    return [*request.devices, *request.group_devices]


def free_of(world, request, node, scope=ALL):
    """Free units by device id, after subtracting the peak booking in the window."""
    claims = overlapping_claims(world, request, node, scope)
    free = {}
    for device in node.board.ids:
        free[device] = 1000 - peak_usage(claims, request, scope, lambda claim, device=device: units_of(claim, device))
        if scope.devices is not None:
            free[device] = min(free[device], scope.devices[device])
    return free


def units_of(claim, device):
    return sum(units for name, units in claim.devices if name == device)


def eligible_devices(world, request, node, ask, units, scope=ALL):
    """The ids of the devices that can satisfy the request."""
    layout, device_ids = node.board.layout, []
    free = free_of(world, request, node, scope)
    for at, device in enumerate(node.board.ids):
        if layout.kinds[at] != ask.kind or not layout.usable[at] or free[device] < units:
            continue
        if all(e.holds(layout.attributes[at].get(e.key) or node.label(e.key)) for e in ask.selector.expressions):
            device_ids.append(device)
    return device_ids


def link(node, a, b):
    at, other = node.board.ids.index(a), node.board.ids.index(b)
    return LINK_RANKING[node.board.layout.links[at][other]]


def worst_link(node, devices):
    link_types = [link(node, a, b) for a, b in combinations(devices, 2)]
    return min(link_types, key=LINK_RANKING.index) if link_types else None


def numa_nodes(node, devices):
    return len({node.board.layout.numa[node.board.ids.index(device)] for device in devices})


def assignment(world, request, node, tier, scope=ALL):
    """The devices assigned to each request, or the reason that no assignment exists."""
    asks = asks_of(request)
    if node.board is None:
        ask = asks[0]
        return f"has 0 {ask.kind} free, {ask.count if ask.units == 1000 else float(Fraction(ask.units, 1000))} needed"
    free = free_of(world, request, node, scope)
    groups = [eligible_devices(world, request, node, ask, ask.units, scope) for ask in asks]
    for ask, group in zip(asks, groups, strict=True):
        if len(group) < ask.count:
            any_kind = replace(ask, selector=ANYTHING)
            if ask.units == 1000:
                every = len(eligible_devices(world, request, node, any_kind, 1000, scope))
                return shortage_reason(len(group), every, ask.count, ask)
            best, every = (
                max([0, *(free[device] for device in eligible_devices(world, request, node, variant, -(10**9), scope))])
                for variant in (ask, any_kind)
            )
            return shortage_reason(best / 1000, every / 1000, ask.units / 1000, ask)
    for size in range(1, len(asks) + 1):
        for subset in combinations(range(len(asks)), size):
            lacking = sum(asks[at].count for at in subset) - len({device for at in subset for device in groups[at]})
            if lacking > 0:
                last = asks[subset[-1]]
                return f"has {last.count - min(lacking, last.count)} {last.kind} free, {last.count} needed"
    order = sorted(
        range(len(asks)), key=lambda at: (asks[at].count == 1, asks[at].topology == "any", -asks[at].count, at)
    )
    linked = [at for at, ask in enumerate(asks) if ask.topology == "nvlink-all" and ask.count > 1]
    joined = [
        assigned
        for assigned in assignments(asks, groups, order, ())
        if all(worst_link(node, assigned[at]) == "NV" for at in linked)
    ]
    if joined:
        return min(
            joined,
            key=lambda assigned: [
                rank(node, tier, free, asks[at], assigned[at], left_for(at, groups, order, assigned)) for at in order
            ],
        )
    for at in linked:
        if all(worst_link(node, subset) != "NV" for subset in combinations(groups[at], asks[at].count)):
            unknown = all(link(node, a, b) == "?" for a, b in combinations(groups[at], 2))
            detail = ": it reports no links between them" if unknown else ""
            if (
                sum(node.board.layout.partitions >> node.board.ids.index(id_) & 1 for id_ in groups[at])
                >= asks[at].count
            ):
                detail = ": MIG instances have no NVLink, so they need `topology: any`"
            return f"has no free set of {asks[at].count} {asks[at].kind} connected by NVLink{detail}"
    first = asks[linked[0]]
    return (
        f"has no free set of {first.count} {first.kind} connected by NVLink in addition to the other requested devices"
    )


def shortage_reason(usable, every, wanted, ask):
    if every > usable:
        selector = format_selector(ask.selector)
        return f"has {usable:g} {ask.kind} free where {selector}, {wanted:g} needed ({every:g} free in total)"
    return f"has {usable:g} {ask.kind} free, {wanted:g} needed"


def assignments(asks, groups, order, taken):
    if not order:
        yield {}
        return
    at = order[0]
    for subset in combinations([device for device in groups[at] if device not in taken], asks[at].count):
        for rest in assignments(asks, groups, order[1:], (*taken, *subset)):
            yield {at: subset, **rest}


def left_for(at, groups, order, assigned):
    """A request's candidates, excluding those assigned to earlier requests."""
    taken = {device for earlier in order[: order.index(at)] for device in assigned[earlier]}
    return [device for device in groups[at] if device not in taken]


def rank(node, tier, free, ask, devices, candidates):
    if ask.units < 1000:
        units = free[devices[0]]
        place = node.board.layout.positions[node.board.ids.index(devices[0])]
        unused = [device for device in candidates if free[device] == 1000]
        broken = lost_links(node, devices[0], unused) if units == 1000 else []
        return (units if tier is None or tier.packing == "binpack" else -units, broken, place)
    if ask.count == 1:
        return (lost_links(node, devices[0], candidates), devices)
    return (-LINK_RANKING.index(worst_link(node, devices)), numa_nodes(node, devices), devices)


def lost_links(node, device, candidates):
    """Cumulative counts of a device's links to the other candidates: NV, then NV and PIX, and so on."""
    link_types = [link(node, device, other) for other in candidates if other != device]
    return [
        sum(LINK_RANKING.index(link_type) >= least for link_type in link_types)
        for least in reversed(range(len(LINK_RANKING)))
    ]


def devices_of(world, request, node, tier, scope=ALL):
    return assignment(world, request, node, tier, scope) if asks_of(request) else {}


def granted(world, request, node, tier, scope=ALL):
    assigned = devices_of(world, request, node, tier, scope)
    return tuple((device, ask.units) for at, ask in enumerate(request.devices) for device in assigned[at])


def splits_pair(world, request, node, tier, scope=ALL):
    """Whether a request for single whole devices takes one half of a free NVLink pair."""
    if not asks_of(request) or any((ask.count, ask.units) != (1, 1000) for ask in asks_of(request)):
        return False
    taken = {device for devices in devices_of(world, request, node, tier, scope).values() for device in devices}
    free, ids = free_of(world, request, node, scope), node.board.ids
    idle = {device for at, device in enumerate(ids) if free[device] == 1000 and node.board.layout.usable[at]} - taken
    peers = [[other for other in ids if other != device and link(node, device, other) == "NV"] for device in taken]
    return any(len(linked) == 1 and linked[0] in idle for linked in peers)


def topology(world, request, node, tier, scope=ALL):
    assigned = devices_of(world, request, node, tier, scope)
    link_types = [worst_link(node, devices) for devices in assigned.values() if len(devices) > 1]
    if not link_types:
        return SCALE * 3 // 10 if splits_pair(world, request, node, tier, scope) else SCALE // 2
    return SCALE * LINK_SCORES[min(link_types, key=LINK_RANKING.index)] // 10


def device_shares(world, request, node, scope=ALL):
    shares = []
    for kind in dict.fromkeys(ask.kind for ask in asks_of(request)):
        devices = [device for at, device in enumerate(node.board.ids) if node.board.layout.kinds[at] == kind]
        free = free_of(world, request, node, scope)
        busy = sum(1000 - max(free[device], 0) for device in devices)
        requested = sum(ask.count * ask.units for ask in asks_of(request) if ask.kind == kind)
        shares.append(Fraction(busy + requested, 1000 * len(devices)))
    return shares
