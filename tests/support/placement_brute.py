"""A brute-force reference placer, written from the specification, as an oracle for the real one."""

from __future__ import annotations

from fractions import Fraction
from functools import partial

from tests.support.placement_devices import device_shares, devices_of, granted, splits_pair, topology
from tests.support.placement_windows import (
    ALL,
    overlapping_claims,
    peak_usage,
    reservation_scopes,
    scoped_capacity,
    unreserved_scopes,
    unreserved_scopes_until_the_end,
    upcoming_scopes,
)

SCALE = 1 << 20

SELECTOR_TEXTS = {
    "NotIn": "disk!=hdd",
    "DoesNotExist": "!disk",
    "In": "disk in (ssd, hdd)",
    "Lt": "rmctl/cap.gpu < 2",
}
"""The random requests have one expression per operator."""


def reference_place(world, request):
    """Return the result as a plain tuple, and the node count per reason if no node fits."""
    if world.policy.archived:
        return ("no", "the pool is archived"), {}
    nodes = [node for node in world.nodes if node.pool == request.pool]
    limits = [True, False] if any(request.forbid) else [False]
    for compliant in limits:
        within = partial(in_reservation, world, request, nodes, compliant)
        active, unreserved = within(reservation_scopes), cascade(world, request, nodes, compliant)
        reserved = active or within(upcoming_scopes)
        result = reserved or unreserved
        if reserved and reserved[1] in request.excluded and (not active or request.spare == "prefer"):
            ready = [("placed", node.name) for node in nodes if node.booted and node.name not in request.excluded]
            if unreserved and unreserved[:2] in ready:
                result = unreserved
        if result is None or result[0] != "placed":
            result = within(unreserved_scopes) or within(unreserved_scopes_until_the_end) or result
        if result is not None:
            return result, {}
    if not nodes:
        return ("no", "the pool has no nodes"), {}
    counts = {}
    for node in nodes:
        reason = rejection_reason(world, without_soft_exclusions(request), node) or no_tier(node)
        counts[reason] = counts.get(reason, 0) + 1
    groups = sorted(counts.items(), key=lambda item: (-item[1], item[0]))[:5]
    clauses = [f"1 node {reason}" if count == 1 else f"{count} nodes {plural(reason)}" for reason, count in groups]
    others = len(nodes) - sum(count for _, count in groups)
    if others:
        clauses.append("1 other node does not fit either" if others == 1 else f"{others} other nodes do not fit either")
    if not request.service:
        clauses += list(unknown_keys(request, nodes))[:1]
    return ("no", "no node fits: " + "; ".join(clauses)), counts


def unknown_keys(request, nodes):
    """The generated keys are not alike, so none is suggested for another."""

    def unlabelled(expressions):
        required = [expression.key for expression in expressions if not expression.matches({})]
        return [key for key in required if all(node.label(key) is None for node in nodes)]

    for key in unlabelled(request.selector):
        yield f'no node in the pool has the label "{key}"'
    layouts = [node.board.layout for node in nodes if node.board is not None]
    devices = [device for layout in layouts for device in zip(layout.kinds, layout.attributes, strict=True)]
    for ask in (*request.devices, *request.group_devices):
        attributes = [each for kind, each in devices if kind == ask.kind]
        for key in unlabelled(ask.selector.expressions):
            if attributes and not any(key in each for each in attributes):
                yield f'no {ask.kind} or node in the pool has the key "{key}"'


def plural(reason):
    for singular, plural_form in (("is ", "are "), ("has ", "have "), ("lacks ", "lack ")):
        if reason.startswith(singular):
            return plural_form + reason[len(singular) :]
    raise AssertionError(reason)


def no_tier(node):
    return f"is in tier {node.tier}, which the pool does not define" if node.tier else "is not in any tier"


def in_reservation(world, request, nodes, compliant, scopes):
    relaxed, fit = without_soft_exclusions(request), []
    for node, uid, end, scope in scopes(world, request, nodes):
        tier = tier_of(world, node)
        violations = flags(request, node.name, node.zone, node.cloud)
        if tier is None or rejection_reason(world, relaxed, node, scope) is not None or (compliant and violations):
            continue
        rank = [-value for value in key(world, relaxed, node, tier, scope)]
        devices = granted(world, relaxed, node, tier, scope)
        fit.append((rank, node.name, uid, end, ("placed", node.name, tier.name, violations, devices, (uid, end))))
    return min(fit, key=lambda candidate: candidate[:3])[4] if fit else None


def cascade(world, request, nodes, compliant):
    places = []
    for tier in world.policy.tiers:
        tier_nodes = [node for node in nodes if node.tier == tier.name]
        options = (
            best_of(world, request, tier_nodes, tier, compliant),
            machine_of(world, request, nodes, tier, compliant),
        )
        places += [option for option in options if option]
    least = min(places, key=violation_count, default=None)
    if least is not None and least[0] == "placed":
        return least
    return second_chance(world, request, nodes, compliant) or least


def violation_count(place):
    return len(place[3] if place[0] == "placed" else place[4])


def second_chance(world, request, nodes, compliant):
    for tier in world.policy.tiers:
        candidates = [
            n for n in nodes if n.tier == tier.name and n.name in request.second_chance and n.name in request.excluded
        ]
        best = best_of(world, without_soft_exclusions(request), candidates, tier, compliant)
        if best is not None:
            return best
    return None


def without_soft_exclusions(request):
    class Forgiven:
        def __getattr__(self, name):
            if name == "excluded":
                return {node: why for node, why in request.excluded.items() if node not in request.second_chance}
            return getattr(request, name)

    return Forgiven()


def best_of(world, request, nodes, tier, compliant):
    fit = []
    for node in nodes:
        violations = flags(request, node.name, node.zone, node.cloud)
        if rejection_reason(world, request, node) is None and not (compliant and violations):
            fit.append((key(world, request, node, tier), node.name, violations))
    if not fit:
        return None
    fit.sort(key=lambda entry: ([-value for value in entry[0]], entry[1]))
    _, name, violations = fit[0]
    node = next(node for node in nodes if node.name == name)
    return ("placed", name, tier.name, violations, granted(world, request, node, tier), None)


def shares_zone(request, zone, cloud):
    unknown = not zone or "" in request.forbid.zones
    return (bool(zone) and zone in request.forbid.zones) or (unknown and cloud in request.forbid.zone_clouds)


def flags(request, name, zone, cloud):
    if not any(request.forbid):
        return ()
    violations = []
    if name in request.forbid.nodes:
        violations.append("sameNode")
    if shares_zone(request, zone, cloud):
        violations.append("sameAz")
    if cloud in request.forbid.clouds:
        violations.append("sameCloud")
    return tuple(violations)


def tier_of(world, node):
    return next((tier for tier in world.policy.tiers if tier.name == node.tier), None)


def claims_on(world, node):
    return [claim for claim in world.claims if claim.node == node.name]


def used(world, request, node, at, scope=ALL):
    return peak_usage(overlapping_claims(world, request, node, scope), request, scope, lambda claim: claim.amounts[at])


def effective_capacity(world, request, node, at, scope):
    return scoped_capacity(node.capacity[at], used(world, request, node, at, scope), scope.amounts[at])


def fresh_spare(world, node):
    return node.spare is not None and not node.spare.consumed and not claims_on(world, node)


def placed_peers(world, owners, me):
    return sorted({claim.owner for claim in world.claims if claim.owner in owners and claim.owner != me})


def display_name(owner):
    return owner.split("/", 1)[1].replace(".", "/")


def rejection_reason(world, request, node, scope=ALL):  # noqa: C901  mirrors the specification's list of filters
    me, group = request.owner, set(request.together)
    if request.pin is not None and node.name != request.pin:
        return f"is excluded: the job is pinned to {request.pin}"
    if node.tier not in [tier.name for tier in world.policy.tiers]:
        return no_tier(node)
    if node.name in request.excluded:
        return f"is excluded: {request.excluded[node.name]}"
    for reason in node.no_schedule:
        if reason != f"dedicated={request.tenant}" and reason not in scope.tolerated:
            return f"is {reason}".replace("is no inv", "has no inv").replace("dedicated=", "dedicated to tenant ")
    reserved = fresh_spare(world, node) and node.spare.exclusive and not request.override_reservation
    if reserved and request.template not in node.spare.reserved_for:
        return "is reserved for template " + " or ".join(node.spare.reserved_for)
    for wanted, value in request.labels.items():
        label = node.labels.get(wanted)
        if label is not None and wanted.startswith("rmctl/") and label[1] != "system":
            label = None
        if label is None or (value != "*" and label[0] != value):
            named = wanted if value == "*" else f"{wanted}={value}"
            return f"lacks label {named}".replace("label rmctl/cap.", "capability ")
    trusted = {key: value for key, (value, by) in node.labels.items() if by == "system" or not key.startswith("rmctl/")}
    for expression in request.selector:
        if not expression.matches(trusted):
            return f'is excluded by nodeSelector "{SELECTOR_TEXTS[expression.operator]}"'
    needed = request.room or request.amounts
    for at, (name, unit) in enumerate((("vCPU", 1000), ("cores", 1), ("MiB of memory", 1))):
        free = effective_capacity(world, request, node, at, scope) - used(world, request, node, at, scope)
        if needed[at] > 0 and needed[at] > free:
            short = float(Fraction(max(0, free), unit))
            thing = "core" if (name, short) == ("cores", 1) else name
            return f"has {short:g} {thing} free, {float(Fraction(needed[at], unit)):g} needed"
    here = overlapping_claims(world, request, node, scope)
    taken = {single for claim in here for port in claim.ports for single in every_port(port)}
    for port in [*request.ports, *request.group_ports]:
        if taken & every_port(port):
            return f"has a port of {port} in use" if "-" in port else f"has port {port} in use"
    devices = devices_of(world, request, node, tier_of(world, node), scope)
    if isinstance(devices, str):
        return devices
    others = [claim for claim in here if claim.owner != me and claim.owner not in group]
    holders = sorted(claim.owner for claim in others if claim.exclusive)
    if holders:
        return f"is used exclusively by {display_name(holders[0])}"
    if request.exclusive and others:
        return "is in use by other jobs, but exclusive use is required"
    conflicting = sorted(claim.owner for claim in here if claim.owner in request.separate)
    if conflicting:
        return f"is excluded: the job must avoid {display_name(conflicting[0])}"
    siblings = placed_peers(world, group, me)
    if siblings and not any(claim.owner in siblings for claim in claims_on(world, node)):
        first = min(claim.node for claim in world.claims if claim.owner == siblings[0])
        return f"is excluded: the job must run with {display_name(siblings[0])} on {first}"
    if request.same_zone == "hard":
        for peer, zones in peer_zones(world, request):
            if node.zone not in zones:
                where = f"in zone {min(zones)}" if min(zones) else "on a node without a zone"
                return f"is excluded: the job must run with {display_name(peer)} {where}"
    return None


def peer_zones(world, request):
    zones_by_peer = []
    for peer in placed_peers(world, request.peers, request.owner):
        buckets = {claim.node for claim in world.claims if claim.owner == peer}
        zones = {node.zone for node in world.nodes if node.name in buckets}
        if zones:
            zones_by_peer.append((peer, zones))
    return zones_by_peer


def key(world, request, node, tier, scope=ALL):
    needed = request.room or request.amounts
    shares = [
        Fraction(
            used(world, request, node, at, scope) + needed[at], effective_capacity(world, request, node, at, scope)
        )
        for at in range(3)
        if needed[at] > 0
    ]
    shares += device_shares(world, request, node, scope)
    full = int(sum(shares) / len(shares) * SCALE)
    if tier.packing == "binpack" and splits_pair(world, request, node, tier, scope):
        full //= 100
    spare = fresh_spare(world, node)
    near = {zone for _, zones in peer_zones(world, request) for zone in zones} - {""}
    held = len(request.images & node.images)
    same = {claim.owner for claim in claims_on(world, node)} & request.members
    separation = int(Fraction(3 - len(flags(request, node.name, node.zone, node.cloud)), 3) * SCALE)
    measures = {
        "resilience": max(separation - int(Fraction(len(same), 3 * (len(same) + 1)) * SCALE), 0),
        "booted": SCALE * node.booted,
        "avoid_spare": SCALE * (not (spare and request.spare == "avoid")),
        "warmth": int(Fraction(held, len(request.images)) * SCALE) if request.images else 0,
        "reservation": SCALE * bool(spare and request.template and request.template in node.spare.reserved_for),
        "prefer_spare": SCALE * (spare and request.spare == "prefer"),
        "packing": full if tier.packing == "binpack" else SCALE - full,
        "same_zone": SCALE * (request.same_zone == "soft" and node.zone in near),
    }
    tenant_claims = [
        claim for claim in claims_on(world, node) if request.tenant is not None and claim.tenant == request.tenant
    ]
    measures["topology"] = topology(world, request, node, tier, scope)
    measures["spread"] = int(Fraction(1, 1 + len(tenant_claims)) * SCALE)
    return [sum(weight * measures[name] for name, weight in level) for level in world.policy.ranking.levels]


def machine_of(world, request, nodes, tier, compliant):
    if not tier.elastic or not world.policy.provisioning or request.pin is not None:
        return None
    if placed_peers(world, request.together, request.owner):
        return None
    if tier.max_nodes is not None and sum(node.tier == tier.name for node in nodes) >= tier.max_nodes:
        return None
    zones = list(tier.zones)
    if request.same_zone == "hard" and peer_zones(world, request):
        wanted = set.intersection(*(peer_zone_set for _, peer_zone_set in peer_zones(world, request)))
        zones = [zone for zone in tier.zones if zone in wanted] if tier.zones else sorted(wanted)
        if not zones:
            return None
    needed = request.room or request.amounts
    for shape in tier.shapes:
        if (
            request.devices
            or request.group_devices
            or any(want > have for want, have in zip(needed[:3], shape.capacity[:3], strict=True))
        ):
            continue
        if any(shape.labels.get(k) is None or v not in ("*", shape.labels[k]) for k, v in request.labels.items()):
            continue
        if not all(expression.matches(shape.labels) for expression in request.selector):
            continue
        violations = ()
        if request.forbid.zones or request.forbid.clouds:
            free = [zone for zone in zones if not shares_zone(request, zone, tier.kind)]
            violations = flags(request, None, (free or zones or [None])[0], tier.kind)
            zones = free or zones
        return (
            None if compliant and violations else ("machine", tier.name, shape.instance_type, tuple(zones), violations)
        )
    return None


def every_port(port: str) -> set[tuple[int, str]]:
    numbers, protocol = port.split("/")
    ends = [int(number) for number in numbers.split("-")]
    return {(number, protocol) for number in range(ends[0], ends[-1] + 1)}
