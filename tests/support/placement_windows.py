"""A brute-force reference for time-windowed claims, which checks every instant at which usage changes."""

from __future__ import annotations

from typing import Any, NamedTuple

DISTANT_PAST, DISTANT_FUTURE = float("-inf"), float("inf")


class Scope(NamedTuple):
    """The whole node, or the share of it that one reservation holds (`gone` lists that reservation's own claims).

    `amounts` and `devices` are the reservation's unused share, or None if it holds none of that resource.
    """

    gone: frozenset[str] = frozenset()
    amounts: tuple[int | None, ...] = (None, None, None)
    devices: dict[str, int] | None = None
    end: Any = "as asked"
    tolerated: frozenset[str] = frozenset()
    """The no-schedule reasons that are ignored inside the reservation."""


ALL = Scope()


def window(request, scope):
    end = request.end if scope.end == "as asked" else scope.end
    return DISTANT_PAST if request.start is None else request.start, DISTANT_FUTURE if end is None else end


def span(claim, request):
    begin, end = (
        DISTANT_PAST if claim.start is None else claim.start,
        DISTANT_FUTURE if claim.end is None else claim.end,
    )
    overdue = claim.inside and request.at_once and request.start is not None and end <= request.start
    return begin, DISTANT_FUTURE if overdue else end


def overlapping_claims(world, request, node, scope=ALL):
    """The node's claims that overlap the request's window."""
    first, last = window(request, scope)
    overlapping = []
    for claim in world.claims:
        begin, end = span(claim, request)
        before = end <= first and first != DISTANT_PAST
        after = begin >= last and last != DISTANT_FUTURE
        if claim.node == node.name and claim.allocation not in scope.gone and not before and not after:
            overlapping.append(claim)
    return overlapping


def peak_usage(claims, request, scope, measure):
    first, last = window(request, scope)
    instants = {first, *(span(c, request)[0] for c in claims)}
    return max(usage_at(claims, request, at, measure) for at in instants if first <= at < last or at == first)


def usage_at(claims, request, at, measure):
    alone, own, inside = 0, {}, {}
    for claim in claims:
        begin, end = span(claim, request)
        if not (begin <= at and (at < end or at == DISTANT_PAST)):
            continue
        if claim.reservation is None:
            alone += measure(claim)
        else:
            part = inside if claim.inside else own
            part[claim.reservation] = part.get(claim.reservation, 0) + measure(claim)
    return alone + sum(max(own.get(uid, 0), inside.get(uid, 0)) for uid in {**own, **inside})


def scoped_capacity(capacity, used, left):
    return capacity if left is None else min(capacity, used + left)


def own_bookings(world, request, nodes):
    """Yield (node, uid, end, claims) for each reservation on a node that the request may use, now or later."""
    for node in nodes:
        during = overlapping_claims(world, request, node)
        for uid in sorted({claim.reservation for claim in world.claims if claim.reservation is not None}):
            own = [c for c in during if c.reservation == uid and not c.inside and c.holder in request.holders]
            own = [c for c in own if request.start is not None or c.start is None]
            if own and uses(request, own):
                yield node, uid, min((claim.end for claim in own if claim.end is not None), default=None), own


def reservation_scopes(world, request, nodes):
    """Yield (node, uid, end, scope) for each active reservation."""
    for node, uid, end, own in own_bookings(world, request, nodes):
        if active(own[0], request.start):
            yield node, uid, end, scope_of(world, request, node, uid, own, end)


def upcoming_scopes(world, request, nodes):
    for node, uid, _, own in own_bookings(world, request, nodes):
        if not active(own[0], request.start):
            yield node, uid, None, scope_of(world, request, node, uid, own, request.end)._replace(tolerated=frozenset())


def unreserved_scopes(world, request, nodes):
    for node, uid, _, own in own_bookings(world, request, nodes):
        yield node, uid, None, Scope(frozenset(claim.allocation for claim in own))


def unreserved_scopes_until_the_end(world, request, nodes):
    for node, uid, end, own in own_bookings(world, request, nodes):
        yield node, uid, end, Scope(frozenset(claim.allocation for claim in own), end=end)


def active(claim, now):
    if now is None:
        return claim.start is None
    return (
        (DISTANT_PAST if claim.start is None else claim.start)
        <= now
        < (DISTANT_FUTURE if claim.end is None else claim.end)
    )


def uses(request, own):
    needed = request.room or request.amounts
    devices = (request.devices or request.group_devices) and any(claim.devices for claim in own)
    return devices or any(needed[at] and sum(claim.amounts[at] for claim in own) for at in range(3))


def scope_of(world, request, node, uid, own, end):
    last = DISTANT_FUTURE if end is None else end
    inner = [c for c in world.claims if c.node == node.name and c.reservation == uid and c.inside]
    inner = [
        c
        for c in inner
        if not (c.end is not None and request.start is not None and c.end <= request.start)
        and not (c.start is not None and c.start >= last)
    ]
    amounts = []
    for at in range(3):
        reserved = sum(claim.amounts[at] for claim in own)
        amounts.append(reserved - sum(claim.amounts[at] for claim in inner) if reserved else None)
    devices = None
    if node.board is not None and any(claim.devices for claim in own):
        devices = dict.fromkeys(node.board.ids, 0)
        for claims, sign in ((own, 1), (inner, -1)):
            for claim in claims:
                for device, units in claim.devices:
                    devices[device] = devices.get(device, 0) + sign * units
    tolerated = {f"dedicated={min(own, key=lambda claim: claim.allocation).tenant}"}
    if any(claim.exclusive for claim in own):
        tolerated.add("cordoned")
    return Scope(frozenset(claim.allocation for claim in own), tuple(amounts), devices, end, frozenset(tolerated))
