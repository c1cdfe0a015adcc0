"""The full plan: tiers in order, and each node kept or refused with a reason."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Protocol

from rmctl.placement.claims import Granted, granted_devices, leased
from rmctl.placement.context import PlanContext, context_of
from rmctl.placement.criteria import ranking_key, violations
from rmctl.placement.filters import Rejection, refusal
from rmctl.placement.fleet import FleetView
from rmctl.placement.node import NodeView
from rmctl.placement.policy import PoolPolicy, Ranking, TierPolicy, draw
from rmctl.placement.provisioning import NewMachine, machine_for
from rmctl.placement.request import Request
from rmctl.placement.reservations import ReservedShare, reserved_shares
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
from rmctl.placement.wording import no_node_fits, outside_tiers

Seed = int | str | None
STRAY = TierPolicy(name="")
"""Stands for the tier of a node if the policy does not have that tier."""


def plan(request: Request, fleet: FleetView, policy: PoolPolicy, *, seed: Seed = None) -> Plan:
    """Plan one request and account for every node. With a `seed`, a ranking may draw among equally good nodes."""
    if policy.archived:
        return Plan(Unschedulable(ARCHIVED), len(fleet.pool(request.pool)))
    survey = Survey(request, fleet, policy, seed)
    barred = None if survey.context.plugins is None else survey.context.plugins.inadmissible(request)
    if barred is not None:
        return Plan(Unschedulable(barred, NOT_ADMITTED), len(survey.pool))
    cascade = Cascade(request, fleet, policy, seed, survey)
    answer = cascade.answer()
    looked_at = [survey.made[tier.name] for tier in policy.tiers if tier.name in survey.made]
    kept = [entry for made in looked_at for entry in made.kept]
    rejections = [rejection for made in looked_at for rejection in made.refused]
    if cascade.special_choice is not None:
        kept = [entry for entry in kept if entry.node != cascade.special_choice.node]
        kept.append(cascade.special_choice)
        rejections = [rejection for rejection in rejections if rejection.node != cascade.special_choice.node]
    if answer is None:
        final = {one.node: one for one in rejections if one.node not in request.second_chance}
        rejections = [final.get(node.name) or final_refusal(node, cascade, survey.context) for node in survey.pool]
    refused = count_reasons(rejections)
    return Plan(
        answer or Unschedulable(no_node_fits(refused, len(survey.pool)) if survey.pool else NO_NODES),
        len(survey.pool),
        tuple(kept),
        tuple(sorted(rejections)),
        refused,
        tuple(survey.outcomes()),
        policy.ranking.names,
    )


class Survey:
    """Searches tiers node by node, each tier once."""

    def __init__(self, request: Request, fleet: FleetView, policy: PoolPolicy, seed: Seed) -> None:
        self.request = request
        self.policy = policy
        self.seed = seed
        pinned = fleet.node(request.pin) if request.service and request.pin else None
        self.pool = fleet.pool(request.pool) if pinned is None else (pinned,)
        self.context = context_of(request, fleet, STRAY, policy.plugins)
        self.made: dict[str, TierSurvey] = {}

    def best(self, tier: TierPolicy, *, compliant: bool) -> Ranked | None:
        kept = self.survey_tier(tier).kept
        if compliant:
            kept = [entry for entry in kept if not entry.violated]
        return choose_node(kept, self.policy.ranking, self.seed) if kept else None

    def machine(self, tier: TierPolicy) -> NewMachine | str:
        return self.survey_tier(tier).machine

    def context_for(self, tier: TierPolicy) -> PlanContext:
        return self.context._replace(tier=tier)

    def survey_tier(self, tier: TierPolicy) -> TierSurvey:
        if tier.name not in self.made:
            self.made[tier.name] = TierSurvey(self.request, self.nodes_of(tier), self.context_for(tier), self.policy)
        return self.made[tier.name]

    def nodes_of(self, tier: TierPolicy) -> list[NodeView]:
        return [node for node in self.pool if node.tier == tier.name]

    def outcomes(self) -> Iterator[TierOutcome]:
        for tier in self.policy.tiers:
            survey = self.made.get(tier.name)
            if survey is None:
                yield TierOutcome(tier.name, len(self.nodes_of(tier)), 0, "", looked_at=False)
            else:
                no_machine = "" if isinstance(survey.machine, NewMachine) else survey.machine
                yield TierOutcome(tier.name, len(survey.nodes), len(survey.kept), no_machine)


class TierSurvey:
    """The nodes of one tier, kept or refused."""

    __slots__ = ("kept", "machine", "nodes", "refused")

    def __init__(self, request: Request, nodes: list[NodeView], context: PlanContext, policy: PoolPolicy) -> None:
        self.nodes = nodes
        self.refused: list[Rejection] = []
        self.kept: list[Ranked] = []
        for node in nodes:
            rejection = refusal(request, node, context)
            if rejection is None:
                self.kept.append(rank_node(request, node, context, policy.ranking))
            else:
                self.refused.append(rejection)
        self.kept.sort(key=sort_key)
        self.machine = machine_for(request, context, policy, len(nodes))


class Cascade:
    """Tries the tiers of a pool in order, for one request."""

    def __init__(self, request: Request, fleet: FleetView, policy: PoolPolicy, seed: Seed, finder: Finder) -> None:
        self.request = request
        self.fleet = fleet
        self.policy = policy
        self.seed = seed
        self.finder = finder
        self.chances = request.second_chance & request.excluded.keys()
        self.with_second_chances = with_second_chances(request)
        self.special_choice: Ranked | None = None
        """A node that was chosen without a search of its tier: from a reservation, or by a second chance."""

    def answer(self) -> Placed | Provision | None:
        """The place, or the machine to start. Reservations for the job come first. None if there is neither."""
        if self.request.role == "backup" and any(self.request.forbid):
            found = self._use_reservation(compliant=True) or self._try_tiers(compliant=True)
            if found is not None:
                return found
        return self._use_reservation(compliant=False) or self._try_tiers(compliant=False)

    def _use_reservation(self, *, compliant: bool) -> Placed | None:
        """The best place in a reservation that is meant for this job. Nodes with a second chance count as allowed."""
        asked, found = self.with_second_chances, list[tuple[Ranked, ReservedShare, TierPolicy]]()
        for part in reserved_shares(asked, self.fleet):
            tier = next((tier for tier in self.policy.tiers if tier.name == part.node.tier), None)
            if tier is None or refusal(asked, part.node, self.finder.context_for(tier)) is not None:
                continue
            entry = rank_node(asked, part.node, self.finder.context_for(tier), self.policy.ranking)
            if not (compliant and entry.violated):
                found.append((entry, part, tier))
        if not found:
            return None
        best, part, tier = min(found, key=lambda entry: (*sort_key(entry[0]), entry[1].inside))
        self.special_choice = best
        atoms = self._devices_on(part.node, tier)
        return Placed(best.node, tier.name, best.violated, atoms, part.inside)

    def _try_tiers(self, *, compliant: bool) -> Placed | Provision | None:
        """A place that breaks the fewest flags, in the first tier that has one. A node goes before a new machine."""
        least = None
        for found in self._find_in_tiers(compliant=compliant):
            if least is None or len(found.violated) < len(least.violated):
                least = found
            if not found.violated:
                break
        if isinstance(least, Placed):
            return least
        return self._give_second_chance(compliant=compliant) or least

    def _find_in_tiers(self, *, compliant: bool) -> Iterator[Placed | Provision]:
        """The best node of each tier, and the machine that it can start unless that node breaks no flag."""
        for tier in self.policy.tiers:
            best = self.finder.best(tier, compliant=compliant)
            if best is not None:
                yield self._place_on(best, tier)
                if not best.violated:
                    continue
            machine = self.finder.machine(tier) if tier.elastic else ""
            if not isinstance(machine, NewMachine) or (compliant and machine.violated):
                continue
            if not self._is_undercut(machine, tier):
                yield Provision(tier.name, machine.shape, machine.zones, machine.violated)

    def _is_undercut(self, machine: NewMachine, tier: TierPolicy) -> bool:
        """When a tier's small types are sold out, a small job must not get a huge one that a later tier undercuts."""
        if not (tier.by_price and machine.is_substitute):
            return False
        later_tiers = self.policy.tiers[self.policy.tiers.index(tier) + 1 :]
        offers = (self.finder.machine(later) for later in later_tiers if later.elastic)
        return any(isinstance(offer, NewMachine) and machine.is_undercut_by(offer) for offer in offers)

    def _give_second_chance(self, *, compliant: bool) -> Placed | None:
        """Try excluded nodes again before a machine is started or the request is refused."""
        for tier in self.policy.tiers if self.chances else ():
            nodes = find_nodes(self.chances, self.fleet, self.request.pool, tier)
            kept = rank_nodes(
                self.with_second_chances, nodes, self.finder.context_for(tier), self.policy.ranking, compliant=compliant
            )
            if kept:
                self.special_choice = choose_node(kept, self.policy.ranking, self.seed)
                return self._place_on(self.special_choice, tier)
        return None

    def _place_on(self, best: Ranked, tier: TierPolicy) -> Placed:
        node = self.fleet.node(best.node)
        assert node is not None
        if self.request.lease:
            return Placed(best.node, tier.name, best.violated, leased(node))
        return Placed(best.node, tier.name, best.violated, self._devices_on(node, tier))

    def _devices_on(self, node: NodeView, tier: TierPolicy) -> tuple[Granted, ...]:
        if not self.request.want:
            return ()
        plugins = self.finder.context_for(tier).plugins
        return granted_devices(self.request, node, binpack=tier.packing == "binpack", plugins=plugins)


class Finder(Protocol):
    """Searches one tier for the cascade: node by node, or through an index."""

    def best(self, tier: TierPolicy, *, compliant: bool) -> Ranked | None:
        """The best node. With `compliant` it breaks no flag of the resilience policy."""
        ...

    def machine(self, tier: TierPolicy) -> NewMachine | str:
        """The machine that this tier can start, or why it cannot start one."""
        ...

    def context_for(self, tier: TierPolicy) -> PlanContext: ...


def final_refusal(node: NodeView, cascade: Cascade, context: PlanContext) -> Rejection:
    """Why a node is refused in its own tier, even with a second chance."""
    tier = next((tier for tier in cascade.policy.tiers if tier.name == node.tier), STRAY)
    rejection = refusal(cascade.with_second_chances, node, context._replace(tier=tier))
    return rejection or Rejection(node.name, "tier", outside_tiers(node.tier))


def with_second_chances(request: Request) -> Request:
    """The request without the exclusions of nodes that get a second chance."""
    if not request.second_chance:
        return request
    excluded = {name: why for name, why in request.excluded.items() if name not in request.second_chance}
    return replace(request, excluded=excluded)


def choose_node(candidates: list[Ranked], ranking: Ranking, seed: Seed) -> Ranked:
    """The best node, or a random one of those that are as good on all levels but the last."""
    if ranking.top_n == 1:
        return candidates[0]
    equals = equal_to_best(candidates, ranking)
    return equals[draw(seed, len(equals))]


def equal_to_best(candidates: list[Ranked], ranking: Ranking) -> list[Ranked]:
    """Those of the first `top_n` nodes that are as good as the best one on all levels but the last."""
    return [entry for entry in candidates[: ranking.top_n] if entry.key[:-1] == candidates[0].key[:-1]]


def rank_nodes(
    request: Request, nodes: Iterable[NodeView], context: PlanContext, ranking: Ranking, *, compliant: bool
) -> list[Ranked]:
    """The nodes that all filters keep, the best first."""
    kept = [rank_node(request, node, context, ranking) for node in nodes if refusal(request, node, context) is None]
    return sorted((entry for entry in kept if not (compliant and entry.violated)), key=sort_key)


def rank_node(request: Request, node: NodeView, context: PlanContext, ranking: Ranking) -> Ranked:
    return Ranked(node.name, node.tier, ranking_key(ranking, request, node, context), violations(request, node))


def sort_key(entry: Ranked) -> tuple[tuple[int, ...], str]:
    return tuple(-value for value in entry.key), entry.node


def find_nodes(names: Iterable[str], fleet: FleetView, pool: str, tier: TierPolicy) -> list[NodeView]:
    found = (fleet.node(name) for name in names)
    return [node for node in found if node is not None and node.pool == pool and node.tier == tier.name]
