"""The full planner, which tries tiers in order and records why each node was accepted or rejected."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Protocol

from rmctl.placement.claims import Granted, granted_devices, leased_devices
from rmctl.placement.context import PlanContext, context_of
from rmctl.placement.criteria import ranking_key, violations
from rmctl.placement.filters import Rejection, first_rejection
from rmctl.placement.fleet import FleetView
from rmctl.placement.foreign_use import avoiding_foreign_use
from rmctl.placement.node import NodeView
from rmctl.placement.policy import PoolPolicy, Ranking, TierPolicy, seeded_index
from rmctl.placement.provisioning import NewMachine, NoMachine, machine_for
from rmctl.placement.request import Request
from rmctl.placement.reservations import ReservedShare, reserved_shares, unreserved_nodes, upcoming_shares
from rmctl.placement.result import (
    ARCHIVED,
    NO_NODES,
    NOT_ADMITTED,
    Placed,
    Plan,
    Provision,
    Ranked,
    TierOutcome,
    Unschedulable,
    count_reasons,
)
from rmctl.placement.unknown_keys import unknown_key_clause
from rmctl.placement.wording import no_node_fits, outside_tiers
from rmctl.placement.zones import is_last_resort

Seed = int | str | None
UNKNOWN_TIER = TierPolicy(name="")
"""Placeholder for a node's tier when the policy does not define that tier."""


def plan(request: Request, fleet: FleetView, policy: PoolPolicy, *, seed: Seed = None) -> Plan:
    """Place one request by checking nodes one by one, and record why each was accepted or rejected.

    If a `seed` is given and the ranking allows it, the node is picked at random from among the best few.
    """
    return avoiding_foreign_use(lambda each: _plan(each, fleet, policy, seed), request, fleet)


def _plan(request: Request, fleet: FleetView, policy: PoolPolicy, seed: Seed) -> Plan:
    if policy.archived:
        return Plan(Unschedulable(ARCHIVED), len(fleet.pool(request.pool)))
    survey = FullScan(request, fleet, policy, seed)
    admission_error = None if survey.context.plugins is None else survey.context.plugins.admission_error(request)
    if admission_error is not None:
        return Plan(Unschedulable(admission_error, NOT_ADMITTED), len(survey.pool))
    cascade = Cascade(request, fleet, policy, seed, survey)
    outcome = cascade.solve()
    searched = [survey.scans[tier.name] for tier in policy.tiers if tier.name in survey.scans]
    feasible = [entry for tier_scan in searched for entry in tier_scan.feasible]
    rejections = [rejection for tier_scan in searched for rejection in tier_scan.rejected]
    if cascade.special_choice is not None:
        feasible = [entry for entry in feasible if entry.node != cascade.special_choice.node]
        feasible.append(cascade.special_choice)
        rejections = [rejection for rejection in rejections if rejection.node != cascade.special_choice.node]
    if outcome is None:
        final = {rejection.node: rejection for rejection in rejections if rejection.node not in request.second_chance}
        rejections = [final.get(node.name) or final_rejection(node, cascade, survey.context) for node in survey.pool]
    reason_counts = count_reasons(rejections)
    return Plan(
        outcome or unschedulable(request, survey.pool, reason_counts),
        len(survey.pool),
        tuple(feasible),
        tuple(sorted(rejections)),
        reason_counts,
        tuple(survey.outcomes()),
        policy.ranking.names,
    )


def unschedulable(request: Request, nodes: Collection[NodeView], reason_counts: Mapping[str, int]) -> Unschedulable:
    if not nodes:
        return Unschedulable(NO_NODES)
    reason = no_node_fits(reason_counts, len(nodes))
    if (request.selector or request.want) and not request.service:  # a node service considers only its own node
        reason += unknown_key_clause(request, nodes)
    return Unschedulable(reason)


class FullScan:
    """Searches tiers by checking every node, and caches the result per tier."""

    def __init__(self, request: Request, fleet: FleetView, policy: PoolPolicy, seed: Seed) -> None:
        self.request = request
        self.policy = policy
        self.seed = seed
        pinned = fleet.node(request.pin) if request.service and request.pin else None
        self.pool = fleet.pool(request.pool) if pinned is None else (pinned,)
        self.context = context_of(request, fleet, UNKNOWN_TIER, policy.plugins)
        self.scans: dict[str, TierScan] = {}

    def best(self, tier: TierPolicy, *, compliant: bool) -> Ranked | None:
        feasible = self.scan_tier(tier).feasible
        if compliant:
            feasible = [entry for entry in feasible if not entry.violated]
        return choose_node(feasible, self.policy.ranking, self.seed) if feasible else None

    def machine(self, tier: TierPolicy) -> NewMachine | NoMachine:
        return self.scan_tier(tier).machine

    def context_for(self, tier: TierPolicy) -> PlanContext:
        return self.context._replace(tier=tier)

    def scan_tier(self, tier: TierPolicy) -> TierScan:
        if tier.name not in self.scans:
            self.scans[tier.name] = TierScan(self.request, self.nodes_of(tier), self.context_for(tier), self.policy)
        return self.scans[tier.name]

    def nodes_of(self, tier: TierPolicy) -> list[NodeView]:
        return [node for node in self.pool if node.tier == tier.name]

    def outcomes(self) -> Iterator[TierOutcome]:
        for tier in self.policy.tiers:
            survey = self.scans.get(tier.name)
            if survey is None:
                yield TierOutcome(tier.name, len(self.nodes_of(tier)), 0, "", looked_at=False)
            else:
                no_machine = "" if isinstance(survey.machine, NewMachine) else survey.machine.message
                yield TierOutcome(tier.name, len(survey.nodes), len(survey.feasible), no_machine)


class TierScan:
    """One tier's nodes, split into feasible and rejected."""

    __slots__ = ("feasible", "machine", "nodes", "rejected")

    def __init__(self, request: Request, nodes: list[NodeView], context: PlanContext, policy: PoolPolicy) -> None:
        self.nodes = nodes
        self.rejected: list[Rejection] = []
        self.feasible: list[Ranked] = []
        for node in nodes:
            rejection = first_rejection(request, node, context)
            if rejection is None:
                self.feasible.append(rank_node(request, node, context, policy.ranking))
            else:
                self.rejected.append(rejection)
        self.feasible.sort(key=sort_key)
        self.machine = machine_for(request, context, policy, len(nodes))


class Cascade:
    """Tries a pool's tiers in order for one request."""

    def __init__(self, request: Request, fleet: FleetView, policy: PoolPolicy, seed: Seed, finder: NodeFinder) -> None:
        self.request = request
        self.fleet = fleet
        self.policy = policy
        self.seed = seed
        self.finder = finder
        self.chances = request.second_chance & request.excluded.keys()
        self.with_second_chances = with_second_chances(request)
        self.special_choice: Ranked | None = None
        """The chosen node, if it came from a reservation or from retrying an excluded node, not from a tier search."""

    def solve(self) -> Placed | Provision | None:
        """Return the node to use or the instance to launch, or None if the request is unschedulable.

        The job's reservations are tried before the tiers. With two replicas, the search first looks for an option
        that violates no resilience flags, and accepts violations only if there is none.
        """
        has_reservations = self.request.holders and self.fleet.held_for(self.request.holders)
        find = self._try_reservations_and_tiers if has_reservations else self._try_tiers
        if any(self.request.forbid):
            result = find(compliant=True)
            if result is not None:
                return result
        return find(compliant=False)

    def _try_reservations_and_tiers(self, *, compliant: bool) -> Placed | Provision | None:
        active = self._use_reservation(reserved_shares, compliant=compliant)
        reserved = active or self._use_reservation(upcoming_shares, compliant=compliant)
        # A reservation may be unable to follow its job, so only a job that prefers spares leaves an active one.
        may_leave = active is None or self.request.spare == "prefer"
        if reserved is not None and not (may_leave and reserved.node in self.chances) and not _outstays(reserved):
            return reserved
        reserved_choice, self.special_choice = self.special_choice, None
        result = self._try_tiers(compliant=compliant)
        if reserved is not None and not self._is_ready_alternative(result):
            self.special_choice = reserved_choice
            return reserved
        if isinstance(result, Placed):
            return result
        return self._use_reservation(unreserved_nodes, compliant=compliant) or result

    def _is_ready_alternative(self, option: Placed | Provision | None) -> bool:
        """Return True if the option is a booted node that the job is not avoiding."""
        node = self.fleet.node(option.node) if isinstance(option, Placed) else None
        return node is not None and node.booted and node.name not in self.chances

    def _use_reservation(
        self, list_shares: Callable[[Request, FleetView], Iterator[ReservedShare]], *, compliant: bool
    ) -> Placed | None:
        """Return the best placement within one of the job's reservations, or None if it fits in none of them.

        Excluded nodes are allowed here if the request lists them in `second_chance`.
        """
        request, candidates = self.with_second_chances, list[tuple[Ranked, ReservedShare, TierPolicy]]()
        for share in list_shares(request, self.fleet):
            tier = next((tier for tier in self.policy.tiers if tier.name == share.node.tier), None)
            if tier is None or first_rejection(request, share.node, self.finder.context_for(tier)) is not None:
                continue
            entry = rank_node(request, share.node, self.finder.context_for(tier), self.policy.ranking)
            if not (compliant and entry.violated):
                candidates.append((entry, share, tier))
        if not candidates:
            return None
        # The project is already paying for its own reservations, but not for those that are shared with it.
        own = [entry for entry in candidates if not entry[1].inside.shared]
        best, share, tier = min(
            own or candidates, key=lambda entry: (not entry[1].inside.adopted, *sort_key(entry[0]), entry[1].inside)
        )
        self.special_choice = best
        devices = self._devices_on(share.node, tier)
        return Placed(best.node, tier.name, best.violated, devices, share.inside)

    def _try_tiers(self, *, compliant: bool) -> Placed | Provision | None:
        """Search the tiers in order, and return the first option that violates the fewest resilience flags.

        If that option is a new instance, or there is none, the request's second-chance nodes are tried first.
        """
        best = None
        for option in self._find_in_tiers(compliant=compliant):
            if best is None or len(option.violated) < len(best.violated):
                best = option
            if not option.violated:
                break
        if isinstance(best, Placed):
            return self._return_apart(best, compliant=compliant) or best
        return self._give_second_chance(self.chances, compliant=compliant) or best

    def _return_apart(self, best: Placed, *, compliant: bool) -> Placed | None:
        """Return the node on which a member has failed, if `best` has another member and that node has none."""
        request = self.request
        if request.failed_on not in self.chances:
            return None
        taken = self.fleet.nodes_of_any(request.members - {request.owner})
        if best.node not in taken or request.failed_on in taken:
            return None
        return self._give_second_chance(frozenset({request.failed_on}), compliant=compliant or not best.violated)

    def _find_in_tiers(self, *, compliant: bool) -> Iterator[Placed | Provision]:
        """Yield the options in tier order: each tier's best existing node, and then the instance that it could launch.

        A tier's new instance is omitted if its best existing node violates no resilience flags, but comes first if
        that node would hold all of a service's members. Launches into avoided zones come after all other options.
        """
        last_resorts: list[Provision] = []
        for tier in self.policy.tiers:
            best = self.finder.best(tier, compliant=compliant)
            if best is not None:
                if (apart := self._launch_apart(best, tier)) is not None:
                    yield apart
                yield self._place_on(best, tier)
                if not best.violated:
                    continue
            machine = self.finder.machine(tier) if tier.elastic else None
            if not isinstance(machine, NewMachine) or (compliant and machine.violated):
                continue
            provision = Provision(tier.name, machine.shape, machine.zones, machine.violated)
            if self._is_last_resort(machine, tier):
                last_resorts.append(provision)
            elif not self._is_undercut(machine, tier):
                yield provision
        yield from last_resorts

    def _launch_apart(self, best: Ranked, tier: TierPolicy) -> Provision | None:
        """Return a second instance for a service whose placed members are all on `best`, if it is an ordinary one.

        The job fits without it, so it is no GPU instance, no fallback type, and not the last that the tier may have.
        """
        request = self.request
        if not (tier.elastic and request.launches_apart and request.members):
            return None
        if self.fleet.nodes_of_any(request.members - {request.owner}) != {best.node}:
            return None
        machine = self.finder.machine(tier)
        if not isinstance(machine, NewMachine) or len(machine.violated) > len(best.violated):
            return None
        if machine.shape.devices is not None or machine.is_substitute or self._is_last_resort(machine, tier):
            return None
        size = sum(node.tier == tier.name for node in self.fleet.pool(request.pool))
        if tier.max_nodes is not None and size + 1 >= tier.max_nodes:
            return None
        return Provision(tier.name, machine.shape, machine.zones, machine.violated)

    def _is_last_resort(self, machine: NewMachine, tier: TierPolicy) -> bool:
        return bool(tier.avoided_zones) and is_last_resort(machine.zones, tier, self.fleet.pool(self.request.pool))

    def _is_undercut(self, machine: NewMachine, tier: TierPolicy) -> bool:
        """Return True if this tier can offer only a fallback instance type, and a later tier offers a cheaper type.

        Skipping the tier in that case prevents a small job from getting an oversized instance.
        """
        if not (tier.by_price and machine.is_substitute):
            return False
        later_tiers = self.policy.tiers[self.policy.tiers.index(tier) + 1 :]
        offers = ((self.finder.machine(later), later) for later in later_tiers if later.elastic)
        return any(
            isinstance(offer, NewMachine) and machine.is_undercut_by(offer) and not self._is_last_resort(offer, later)
            for offer, later in offers
        )

    def _give_second_chance(self, chances: frozenset[str], *, compliant: bool) -> Placed | None:
        """Try the excluded nodes that the request lists in `second_chance`, and return None if none of them fits.

        This is the last resort before launching an instance or declaring the request unschedulable.
        """
        for tier in self.policy.tiers if chances else ():
            nodes = find_nodes(chances, self.fleet, self.request.pool, tier)
            feasible = rank_nodes(
                self.with_second_chances, nodes, self.finder.context_for(tier), self.policy.ranking, compliant=compliant
            )
            if feasible:
                self.special_choice = choose_node(feasible, self.policy.ranking, self.seed)
                return self._place_on(self.special_choice, tier)
        return None

    def _place_on(self, best: Ranked, tier: TierPolicy) -> Placed:
        node = self.fleet.node(best.node)
        assert node is not None
        if self.request.lease:
            return Placed(best.node, tier.name, best.violated, leased_devices(node))
        return Placed(best.node, tier.name, best.violated, self._devices_on(node, tier))

    def _devices_on(self, node: NodeView, tier: TierPolicy) -> tuple[Granted, ...]:
        if not self.request.want:
            return ()
        plugins = self.finder.context_for(tier).plugins
        return granted_devices(self.request, node, binpack=tier.packing == "binpack", plugins=plugins)


class NodeFinder(Protocol):
    """Finds the options within a single tier for `Cascade`, either by checking every node or by using an index."""

    def best(self, tier: TierPolicy, *, compliant: bool) -> Ranked | None:
        """Return the best node. If `compliant` is set, it must not violate any resilience flag."""
        ...

    def machine(self, tier: TierPolicy) -> NewMachine | NoMachine:
        """Return the instance that this tier can launch, or the reason it cannot launch one."""
        ...

    def context_for(self, tier: TierPolicy) -> PlanContext: ...


def final_rejection(node: NodeView, cascade: Cascade, context: PlanContext) -> Rejection:
    """Return the rejection to report for this node when the request is unschedulable.

    Second-chance nodes have been retried by then, so they report why the retry failed rather than their exclusion.
    """
    tier = next((tier for tier in cascade.policy.tiers if tier.name == node.tier), UNKNOWN_TIER)
    rejection = first_rejection(cascade.with_second_chances, node, context._replace(tier=tier))
    return rejection or Rejection(node.name, "tier", outside_tiers(node.tier))


def with_second_chances(request: Request) -> Request:
    """Return the request with its second-chance nodes no longer excluded."""
    if not request.second_chance:
        return request
    excluded = {name: reason for name, reason in request.excluded.items() if name not in request.second_chance}
    return replace(request, excluded=excluded)


def choose_node(candidates: list[Ranked], ranking: Ranking, seed: Seed) -> Ranked:
    """Choose a node from the candidates, which must be sorted best first.

    If the ranking's `top_n` is 1, this is the first candidate. Otherwise it is a random pick from `equal_to_best`.
    """
    if ranking.top_n == 1:
        return candidates[0]
    ties = equal_to_best(candidates, ranking)
    return ties[seeded_index(seed, len(ties))]


def equal_to_best(candidates: list[Ranked], ranking: Ranking) -> list[Ranked]:
    """Return the candidates that are close enough to the best one to be picked at random.

    These are among the first `top_n` candidates, and tie with the best one on every ranking level except the last.
    """
    return [entry for entry in candidates[: ranking.top_n] if entry.key[:-1] == candidates[0].key[:-1]]


def rank_nodes(
    request: Request, nodes: Iterable[NodeView], context: PlanContext, ranking: Ranking, *, compliant: bool
) -> list[Ranked]:
    """Return the nodes that pass every filter, best first."""
    feasible = [
        rank_node(request, node, context, ranking) for node in nodes if first_rejection(request, node, context) is None
    ]
    return sorted((entry for entry in feasible if not (compliant and entry.violated)), key=sort_key)


def rank_node(request: Request, node: NodeView, context: PlanContext, ranking: Ranking) -> Ranked:
    return Ranked(node.name, node.tier, ranking_key(ranking, request, node, context), violations(request, node))


def sort_key(entry: Ranked) -> tuple[tuple[int, ...], str]:
    return tuple(-value for value in entry.key), entry.node


def find_nodes(names: Iterable[str], fleet: FleetView, pool: str, tier: TierPolicy) -> list[NodeView]:
    nodes = (fleet.node(name) for name in names)
    return [node for node in nodes if node is not None and node.pool == pool and node.tier == tier.name]


def _outstays(placed: Placed) -> bool:
    """Return True if a guest would occupy a shared reservation for the rest of its window, and beyond."""
    return placed.inside is not None and placed.inside.shared and placed.inside.adopted
