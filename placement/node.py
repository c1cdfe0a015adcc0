"""A node as the placer sees it: its facts, and the claims on it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields
from typing import Any, NamedTuple

from rmctl.placement.amounts import NOTHING, Amounts
from rmctl.placement.devices.topology import WHOLE, NodeDevices
from rmctl.placement.request import SYSTEM_PREFIX, Request
from rmctl.resources.intervals import Hold, lasting, overlap, peak
from rmctl.resources.records.allocation import DRAINING

NO_SCHEDULE_ORDER = (
    "unreachable",
    "no inventory",
    "terminating",
    DRAINING,
    "unhealthy",
    "not ready",
    "cordoned",
    "dedicated",
)


class Claim(NamedTuple):
    """The resources of a node that one allocation holds. A job that is being moved has two claims."""

    allocation: str
    node: str
    owner: str
    amounts: Amounts
    ports: tuple[str, ...] = ()
    exclusive: bool = False
    tenant: str | None = None
    devices: tuple[tuple[str, int], ...] = ()
    """Device ids with the booked units of each."""
    start: float | None = None
    end: float | None = None
    """The claim holds from `start` until before `end`. None: without a limit."""
    reservation: str | None = None
    """The uid of the reservation that holds the claim, or in which the job runs."""
    inside: bool = False
    """Whether a job holds the claim, as a part of what the reservation holds."""
    holder: str | None = None
    """The jobs that may use the reservation: PROJECT/BUNDLE, or PROJECT/BUNDLE.ROLE.JOB for one job."""
    service: bool = False
    """Of a node service: it does not count as use of the node."""

    @property
    def timed(self) -> bool:
        return self.start is not None or self.end is not None

    def overlaps(self, start: float | None, end: float | None) -> bool:
        """Whether the claim and the window have an instant in common."""
        return overlap(self.start, self.end, start, end)


class Spare(NamedTuple):
    """The spare tag of a node. A consumed spare is an ordinary node from then on."""

    reserved_for: tuple[str, ...] = ()
    exclusive: bool = False
    consumed: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeView:
    """The facts of a node and its claims. The capacity is total x utilizationCap, rounded down."""

    name: str
    pool: str
    capacity: Amounts
    tier: str = ""
    zone: str = ""
    cloud: str = ""
    """Kind of its tier: aws, oci, local-servers."""
    booted: bool = True
    labels: Mapping[str, tuple[str, str]] = field(default_factory=dict)
    """Key to (value, source); a label of the system's own prefix counts only from the source "system"."""
    no_schedule: tuple[str, ...] = ()
    images: frozenset[str] = frozenset()
    spare: Spare | None = None
    board: NodeDevices | None = None
    """Its devices; None without any."""
    services: tuple[Claim, ...] = ()
    """The claims that node services will make here. Until then their amounts and ports are kept free of other jobs."""
    claims: Mapping[str, Claim] = field(default_factory=dict)
    used: Amounts = field(init=False, repr=False, compare=False)
    taken_ports: frozenset[str] = field(init=False, repr=False, compare=False)
    owners: frozenset[str] = field(init=False, repr=False, compare=False)
    """Of all claims but those of node services."""
    holders: frozenset[str] = field(init=False, repr=False, compare=False)
    """Owners that use the node exclusively, alone or with their group."""
    free_units: tuple[int, ...] = field(init=False, repr=False, compare=False)
    """The free units of each device, less all bookings whatever their time."""
    timed: bool = field(init=False, repr=False, compare=False)
    """Whether a claim has a start or an end."""
    seen: Any = field(init=False, repr=False, compare=False)
    """The window that was asked about last, and the node over it."""
    stamp: object = field(init=False, repr=False, compare=False)
    """The same object for as long as only claims change."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "stamp", object())
        self._count_claims()

    def _count_claims(self) -> None:
        claims = [*self.claims.values(), *self.awaited()]
        timed = any(claim.start is not None or claim.end is not None for claim in claims)
        used = Amounts(*map(sum, zip(NOTHING, *[claim.amounts for claim in claims], strict=True)))
        put = object.__setattr__
        put(self, "used", _held(claims, None, None) if timed else used)
        put(self, "taken_ports", frozenset(port for claim in claims for port in claim.ports))
        put(self, "owners", frozenset(claim.owner for claim in claims if not claim.service))
        put(self, "holders", frozenset(claim.owner for claim in claims if claim.exclusive))
        put(self, "free_units", () if self.board is None else _free(self.board, claims, None, None))
        put(self, "timed", timed)
        put(self, "seen", None)

    def awaited(self) -> tuple[Claim, ...]:
        """The claims of node services that are still to come, and can once other jobs have left.

        A service that is too large for the node, or whose port is taken, keeps nothing free.
        """
        if not self.services:
            return ()
        here = {claim.owner for claim in self.claims.values()}
        ports = {port for claim in self.claims.values() for port in claim.ports}
        held = NOTHING
        for claim in self.claims.values():
            held = held.plus(claim.amounts) if claim.service else held
        found = []
        for claim in self.services:
            after = held.plus(claim.amounts)
            if claim.owner not in here and self.capacity.covers(after) and ports.isdisjoint(claim.ports):
                found.append(claim)
                held = after
                ports.update(claim.ports)
        return tuple(found)

    @property
    def free(self) -> Amounts:
        """Capacity less claims. Negative if the node has become smaller than its claims."""
        return self.capacity.minus(self.used)

    def over(self, request: Request) -> NodeView:
        """The node with only the claims that overlap the request's window.

        For a request that starts at once, a job that overstays its window still counts.
        """
        if request.service and self.services:
            return self.without_awaited().over(request)
        if not self.timed:
            return self
        asked = start, end, _ = (request.start, request.end, request.at_once)
        if self.seen is not None and self.seen[0] == asked:
            found: NodeView = self.seen[1]
            return found
        claims = [_lasting(claim, start) if request.at_once else claim for claim in self.claims.values()]
        claims += self.awaited()
        there = [claim for claim in claims if claim.overlaps(start, end)]
        twin = self.like(
            used=_held(there, start, end),
            taken_ports=frozenset(port for claim in there for port in claim.ports),
            owners=frozenset(claim.owner for claim in there if not claim.service),
            holders=frozenset(claim.owner for claim in there if claim.exclusive),
            free_units=() if self.board is None else _free(self.board, there, start, end),
            timed=False,
        )
        object.__setattr__(self, "seen", (asked, twin))
        return twin

    def like(self, **other: Any) -> NodeView:
        """A copy with other values, also of computed fields, which must match."""
        twin = object.__new__(NodeView)
        put = object.__setattr__
        for name in _ALL:
            put(twin, name, other[name] if name in other else getattr(self, name))
        return twin

    @property
    def odd(self) -> bool:
        """Whether a temporary claim holds more than devices."""
        if not self.timed:
            return False
        timed = (claim for claim in self.claims.values() if claim.timed)
        return any(claim.exclusive or claim.inside or claim.ports or any(claim.amounts) for claim in timed)

    @property
    def free_always(self) -> tuple[int, ...]:
        """The free units of each device, less bookings without a start and an end."""
        if not self.timed or self.board is None:
            return self.free_units
        return _free(self.board, [claim for claim in self.claims.values() if not claim.timed], None, None)

    @property
    def unconsumed_spare(self) -> bool:
        """Whether it is a spare that has never had a job."""
        return self.spare is not None and not self.spare.consumed and not self.in_use

    @property
    def in_use(self) -> bool:
        """Whether anything but node services holds a claim."""
        return any(not claim.service for claim in self.claims.values())

    def label(self, key: str) -> str | None:
        """The value of a label. Labels with the system's prefix count only if the system set them."""
        found = self.labels.get(key)
        if found is None or (key.startswith(SYSTEM_PREFIX) and found[1] != "system"):
            return None
        return found[0]

    def without_awaited(self) -> NodeView:
        """The node as a node service sees it: nothing is kept free of that."""
        return self.like(services=()).with_claims(self.claims)

    def with_claims(self, claims: Mapping[str, Claim]) -> NodeView:
        """A copy with other claims. `replace` would double the cost of a write to the fleet view."""
        twin = object.__new__(NodeView)
        put = object.__setattr__
        for name in _FACTS:
            put(twin, name, getattr(self, name))
        put(twin, "claims", claims)
        twin._count_claims()
        return twin


def with_new_claim(node: NodeView, claim: Claim) -> NodeView:
    """A copy with one more claim, without counting the others again where that makes no difference."""
    claims = {**node.claims, claim.allocation: claim}
    if node.timed or claim.timed or claim.devices or node.services or claim.service:
        return node.with_claims(claims)
    return node.like(
        claims=claims,
        used=node.used.plus(claim.amounts),
        taken_ports=node.taken_ports.union(claim.ports),
        owners=node.owners.union((claim.owner,)),
        holders=node.holders.union((claim.owner,)) if claim.exclusive else node.holders,
        seen=None,
    )


def _lasting(claim: Claim, now: float | None) -> Claim:
    return claim._replace(end=lasting(claim.end, now)) if claim.inside else claim


def _held(claims: Sequence[Claim], start: float | None, end: float | None) -> Amounts:
    """The most of each amount that the claims hold at once."""
    return Amounts(*(peak([_hold(c, c.amounts[at]) for c in claims], start, end) for at in range(len(NOTHING))))


def _hold(claim: Claim, amount: int) -> Hold:
    return Hold(amount, claim.start, claim.end, claim.reservation, claim.inside)


def _free(board: NodeDevices, claims: Iterable[Claim], start: float | None, end: float | None) -> tuple[int, ...]:
    """The free units of each device. Negative if overbooked. Bookings of missing devices are ignored."""
    holds: dict[str, list[Hold]] = {atom: [] for atom in board.ids}
    for claim in claims:
        for atom, units in claim.devices:
            if atom in holds:
                holds[atom].append(_hold(claim, units))
    return tuple(WHOLE - peak(held, start, end) if held else WHOLE for held in holds.values())


_ALL = tuple(each.name for each in fields(NodeView))
_FACTS = (*(each.name for each in fields(NodeView) if each.init and each.name != "claims"), "stamp")


def in_order(reasons: Iterable[str]) -> tuple[str, ...]:
    """NoSchedule reasons without duplicates, in the order in which they are reported; unknown ones last."""

    def rank(reason: str) -> tuple[int, str]:
        kind = reason.partition("=")[0]
        return (NO_SCHEDULE_ORDER.index(kind) if kind in NO_SCHEDULE_ORDER else len(NO_SCHEDULE_ORDER), reason)

    return tuple(sorted(set(reasons), key=rank))
