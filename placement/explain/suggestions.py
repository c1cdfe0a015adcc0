"""The smallest changes that would give a refused job a place, each confirmed by a plan."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import chain, count, islice
from typing import NamedTuple

from rmctl.placement.amounts import RESOURCES, Amounts
from rmctl.placement.context import context_of
from rmctl.placement.devices.matching import Ask, selector_text
from rmctl.placement.devices.topology import WHOLE
from rmctl.placement.filters import Rejection, refusal, refusals
from rmctl.placement.fleet import FleetView
from rmctl.placement.node import Claim, NodeView
from rmctl.placement.policy import PoolPolicy, TierPolicy
from rmctl.placement.provisioning import misfit
from rmctl.placement.request import (
    ANY_VALUE,
    CAPABILITY_PREFIX,
    DRIVER_PREFIX,
    SYSTEM_PREFIX,
    Request,
    project_of,
    spoken,
    spoken_to,
)
from rmctl.placement.result import Answer, Placed, Unschedulable
from rmctl.placement.search.search import place
from rmctl.placement.wording import amount
from rmctl.resources.instants import rfc3339
from rmctl.resources.quantities import plain
from rmctl.resources.selectors import ANYTHING, Selector

MOST_SUGGESTIONS = 5
MOST_TRIES = 8
"""How many changes of one kind are planned before that kind is given up."""
DEFAULT_POOL = "default"
OWN_DRIVER = f"{DRIVER_PREFIX}process"
"""Every agent has it, so a suggestion need not name it."""


class Suggestion(NamedTuple):
    """Completes the sentence "would fit if …". The command makes the change, if one can."""

    text: str
    command: str | None = None


def would_fit(request: Request, fleet: FleetView, policy: PoolPolicy) -> tuple[Suggestion, ...]:
    """At most five changes, the cheapest first. Empty if the job has a place, or if no small change gives it one."""
    fleet = fleet.copy()  # trials change it for a moment, so that all of them share its index
    if policy.archived or not isinstance(place(request, fleet, policy).answer, Unschedulable):
        return ()
    study = study_request(request, fleet, policy)
    found: list[Suggestion] = []
    for proposals, most in PROPOSALS:
        confirmed = (
            suggestion for trial in islice(proposals(study), MOST_TRIES) if (suggestion := confirm_trial(trial))
        )
        found.extend(islice(confirmed, most))
    return tuple(found[:MOST_SUGGESTIONS])


def study_request(request: Request, fleet: FleetView, policy: PoolPolicy) -> Study:
    contexts = {tier.name: context_of(request, fleet, tier, policy.plugins) for tier in policy.tiers}
    nodes = (node for node in fleet.pool(request.pool) if node.tier in contexts)
    return Study(request, fleet, policy, tuple((node, refusals(request, node, contexts[node.tier])) for node in nodes))


def confirm_trial(trial: Trial) -> Suggestion | None:
    """The suggestion if a plan finds a place for the job."""
    with trial.fleet as fleet:
        answer = place(trial.request, fleet, trial.policy).answer
    if isinstance(answer, Unschedulable):
        return None
    text, command = trial.suggestion
    return Suggestion(f"{text} (it would run on {describe_place(answer)})" if trial.names_place else text, command)


def describe_place(answer: Answer) -> str:
    match answer:
        case Placed(node=node):
            return node
        case Unschedulable(reason=reason):
            return reason
        case _:
            return f"a new {answer.shape.instance_type} in {answer.tier}"


class Trial(NamedTuple):
    """A suggestion with the changed request, fleet and policy that show whether it helps."""

    suggestion: Suggestion
    names_place: bool
    """Whether the text has to say where the job would be placed."""
    request: Request
    fleet: AbstractContextManager[FleetView]
    policy: PoolPolicy


class Study(NamedTuple):
    """A refused request, and all refusals of each node of the pool."""

    request: Request
    fleet: FleetView
    policy: PoolPolicy
    nodes: tuple[tuple[NodeView, tuple[Rejection, ...]], ...]

    def trial(
        self,
        text: str,
        command: str | None = None,
        *,
        request: Request | None = None,
        fleet: AbstractContextManager[FleetView] | None = None,
        policy: PoolPolicy | None = None,
    ) -> Trial:
        asked, in_pool = request or self.request, policy or self.policy
        return Trial(Suggestion(text, command), request is not None, asked, fleet or nullcontext(self.fleet), in_pool)

    def edit(self) -> str:
        return f"rmctl edit {'node-service' if self.request.service else 'bundle'}/{self.request.bundle}"


def wait_for_reservation(study: Study) -> Iterator[Trial]:
    """Wait until a reservation begins that is meant for the job."""
    asked = study.request
    for claim in study.fleet.held_for(asked.holders):
        if claim.start is not None and asked.start is not None and claim.start > asked.start:
            text = f"its reservation {spoken(claim.owner)} had begun, at {rfc3339(claim.start)}"
            yield study.trial(text, request=replace(asked, start=claim.start, end=None))


def uncordon_node(study: Study) -> Iterator[Trial]:
    """Uncordon a node that has no other reason to refuse the job."""
    for node, against in study.nodes:
        if node.no_schedule == ("cordoned",) and [rejection.filter for rejection in against] == ["schedulable"]:
            fleet = study.fleet.with_node(replace(node, no_schedule=()))
            yield study.trial(f"{node.name} was not cordoned", f"rmctl uncordon {node.name}", fleet=fleet)


def request_less(study: Study) -> Iterator[Trial]:
    """Request the largest amounts for which a node, or a machine that a tier can start, has room."""
    rooms = [
        node.over(study.request).free
        for node, against in study.nodes
        if {rejection.filter for rejection in against} == {"fits"}
    ]
    if study.policy.provisioning:
        rooms += [shape.capacity for tier in study.policy.tiers if tier.elastic for shape in tier.shapes]
    asked = study.request.asked
    less = {Amounts(*(max(0, min(have, want)) for have, want in zip(room, asked, strict=True))) for room in set(rooms)}
    who = "the job" if asked == study.request.amounts else "its group"
    for amounts in sorted(less, reverse=True):
        if any(want and have < 1 for have, want in zip(amounts, asked, strict=True)):
            continue
        text = f"{who} asked for {_amounts_text(amounts, differing_from=asked)}"
        own = Amounts(*(min(have, want) for have, want in zip(amounts, study.request.amounts, strict=True)))
        yield study.trial(text, study.edit(), request=replace(study.request, amounts=own, room=amounts))


def request_fewer_devices(study: Study) -> Iterator[Trial]:
    """Request as many devices as a node has."""
    if any({rejection.filter for rejection in against} <= {"fits", "topology"} for _, against in study.nodes):
        for text, asked in _with_fewer_devices(study.request):
            yield study.trial(text, study.edit(), request=asked)


def _with_fewer_devices(request: Request) -> Iterator[tuple[str, Request]]:
    """One ask with fewer devices, as few less as possible first: the text, and the changed request."""
    most = max((ask.count for ask in request.devices), default=1)
    for less in range(1, most):
        for at, ask in enumerate(request.devices):
            if ask.units == WHOLE and ask.count > less:
                count = ask.count - less
                yield f"the job asked for {count} {ask.kind}", _replace_ask(request, at, replace(ask, count=count))


def remove_other_job(study: Study) -> Iterator[Trial]:
    """Remove one other job from a node, the smallest job first."""
    removable, request = {"fits", "ports", "exclusive", "separate"}, study.request
    contexts = {tier.name: context_of(request, study.fleet, tier, study.policy.plugins) for tier in study.policy.tiers}
    others = [
        (claim.amounts, allocation, node, claim)
        for node, against in study.nodes
        if node.capacity.covers(request.asked) and {rejection.filter for rejection in against} <= removable
        for allocation, claim in _may_make_room(node, request)
        if claim.owner not in request.allies
    ]
    for _, allocation, node, claim in sorted(others, key=lambda entry: entry[:2]):
        rest = {key: other for key, other in node.claims.items() if key != allocation}
        if refusal(request, node.with_claims(rest), contexts[node.tier]):
            continue
        fleet = study.fleet.without((allocation,))
        if claim.reservation is not None and not claim.inside:
            yield study.trial(*_delete_reservation(claim, request), fleet=fleet)
            continue
        port = next((port for port in study.request.asked_ports if port in claim.ports), None)
        reason = f" (it holds {port})" if port else ""
        yield study.trial(f"{spoken_to(request, claim.owner)} left {node.name}{reason}", fleet=fleet)


def _may_make_room(node: NodeView, request: Request) -> list[tuple[str, Claim]]:
    """The claims that are large enough to free the missing capacity. With windows or services, sums do not tell."""
    sizes = {claim.amounts for claim in node.claims.values()}
    if not (node.timed or node.services):
        sizes = {size for size in sizes if node.free.plus(size).covers(request.asked)}
    return [(allocation, claim) for allocation, claim in node.claims.items() if claim.amounts in sizes]


def _delete_reservation(claim: Claim, request: Request) -> tuple[str, str | None]:
    """Text and command. A later reservation is in the way too, since a job has no known end."""
    name, now = claim.owner.rpartition("/")[2], request.start
    later = claim.start is not None and (now is None or claim.start > now)
    since = f" from {rfc3339(claim.start)} on" if later and claim.start is not None else ""
    if project_of(claim.owner) != project_of(request.owner):
        return f"a reservation in another project did not hold {claim.node}{since}", None
    return f"reservation {name} did not hold {claim.node}{since}", f"rmctl delete reservation/{name}"


def add_node(study: Study) -> Iterator[Trial]:
    """Add a node to a fixed tier of the pool. Nodes with the same address would compete for the ports of the job."""
    needs_address = any(rejection.filter == "ports" for _, against in study.nodes for rejection in against)
    for tier in study.policy.tiers:
        if not tier.elastic:
            node = node_to_add(study.request, study.fleet, tier)
            fleet = study.fleet.with_node(node)
            text, command = f"{describe_node(node)} joined pool {node.pool}", join_command(node)
            if needs_address:
                text += " with an address of its own"
                command = f"{command} --address ADDRESS" if command else None
            yield study.trial(text, command, fleet=fleet)


def node_to_add(request: Request, fleet: FleetView, tier: TierPolicy) -> NodeView:
    """An empty node of this tier that fits the request. Its vcpu are the next power of two."""
    asked = request.asked
    vcpu = max(-(-asked.capacity_milli // 1000), asked.cores, 1)
    size = 1 << (vcpu - 1).bit_length()
    peer_zones = [min(zones) for _, zones in context_of(request, fleet, tier).zones]
    return NodeView(
        name=next_name(fleet, request.pool, tier.name),
        pool=request.pool,
        tier=tier.name,
        cloud=tier.kind,
        zone=peer_zones[0] if peer_zones and request.same_zone == "hard" else "",
        capacity=Amounts(size * 1000, size, asked.memory_mib),
        labels={key: ("" if value == ANY_VALUE else value, "system") for key, value in request.labels.items()},
    )


def next_name(fleet: FleetView, pool: str, tier: str) -> str:
    """The next name in the series of the tier's last node: node-d after node-c, web-10 after web-9."""
    names = [node.name for node in fleet.pool(pool) if node.tier == tier] or ["node-`"]
    stem, letter, number = re.fullmatch(r"(.*?)(?:(?<=-)([a-z`])|(\d*))", names[-1]).groups("")  # type: ignore[union-attr]
    candidates = [f"{stem}{chr(code)}" for code in range(ord(letter) + 1, ord("z") + 1)] if letter else []
    first = int(number or 0) + 1
    prefix = stem if number else f"{names[-1].rstrip('`').rstrip('-')}-"
    numbered = (f"{prefix}{at}" for at in count(first))
    return next(name for name in chain(candidates, numbered) if fleet.node(name) is None)


def describe_node(node: NodeView) -> str:
    parts = [amount("vcpu", node.capacity.capacity_milli)]
    if node.capacity.memory_mib:
        parts.append(amount("memory", node.capacity.memory_mib))
    parts += [_label_text(key, value) for key, (value, _) in node.labels.items() if key != OWN_DRIVER]
    listed = f"{', '.join(parts[:-1])} and {parts[-1]}" if len(parts) > 1 else parts[0]
    return f"a node with {listed}" + (f" in {node.zone}" if node.zone else "")


def _label_text(key: str, value: str) -> str:
    if key.startswith(CAPABILITY_PREFIX):
        return key.removeprefix(CAPABILITY_PREFIX)
    return f"{key}={value}" if value else key


def join_command(node: NodeView) -> str | None:
    """The command that joins the node; None if it needs a label that no option sets."""
    words = ["rmctl node join", node.name, "--capacity", plain(node.capacity.capacity_milli)]
    for key, (value, _) in node.labels.items():
        if key == OWN_DRIVER:
            continue
        if key.startswith(CAPABILITY_PREFIX) and not value:
            words += ["--capability", key.removeprefix(CAPABILITY_PREFIX)]
        elif key.startswith(SYSTEM_PREFIX) or not value:
            return None
        else:
            words += ["--label", f"{key}={value}"]
    if node.zone:
        words += ["--zone", node.zone]
    if node.pool != DEFAULT_POOL:
        words += ["--pool", node.pool]
    return " ".join(words)


def enlarge_tier(study: Study) -> Iterator[Trial]:
    """Let a tier start more machines, or larger ones."""
    asked = study.request.asked
    for tier in study.policy.tiers if study.policy.provisioning else ():
        nodes = sum(node.tier == tier.name for node, _ in study.nodes)
        if tier.max_nodes is not None and nodes >= tier.max_nodes:
            policy = _with_tier(study.policy, replace(tier, max_nodes=nodes + 1))
            yield study.trial(f"tier {tier.name} could have {nodes + 1} nodes", _edit_pool(study), policy=policy)
        short = next((shape.capacity for shape in tier.shapes if not shape.capacity.covers(asked)), None)
        if short is not None and all(
            misfit(study.request, shape, tier.name, study.fleet.services) for shape in tier.shapes
        ):
            needed = _at_least(short, asked)
            text = f"tier {tier.name} offered {_amounts_text(needed, differing_from=short)} or more"
            larger = tuple(replace(shape, capacity=_at_least(shape.capacity, asked)) for shape in tier.shapes)
            policy = _with_tier(study.policy, replace(tier, shapes=larger))
            yield study.trial(text, _edit_pool(study), policy=policy)


def raise_budget(study: Study) -> Iterator[Trial]:
    """Let the pool spend more."""
    for budget in study.policy.budgets if study.policy.provisioning else ():
        text = f"the pool could spend {budget:g} per hour"
        yield study.trial(text, _edit_pool(study), policy=study.policy.with_budget(budget))


def _with_tier(policy: PoolPolicy, changed: TierPolicy) -> PoolPolicy:
    tiers = tuple(changed if tier.name == changed.name else tier for tier in policy.tiers)
    return replace(policy, tiers=tiers)


def _edit_pool(study: Study) -> str:
    return f"rmctl edit pool/{study.request.pool}"


def _at_least(capacity: Amounts, asked: Amounts) -> Amounts:
    return Amounts(*(max(have, want) for have, want in zip(capacity, asked, strict=True)))


def drop_own_rule(study: Study) -> Iterator[Trial]:
    """Drop one rule of the job itself."""
    request = study.request
    against = {rejection.filter for _, rejections in study.nodes for rejection in rejections}
    if "zone" in against:
        yield study.trial("sameAz was soft", study.edit(), request=replace(request, same_zone="soft"))
    if "exclusive" in against and request.exclusive:
        yield study.trial("it could share a node", study.edit(), request=replace(request, exclusive=False))
    if "separate" in against:
        for owner in sorted(request.separate):
            apart = replace(request, separate=request.separate - {owner})
            yield study.trial(f"it need not keep apart from {spoken(owner)}", study.edit(), request=apart)
    if "ports" in against:
        for port in request.asked_ports:
            ports, group = (tuple(p for p in some if p != port) for some in (request.ports, request.group_ports))
            without = replace(request, ports=ports, group_ports=group)
            yield study.trial(f"the job did not need port {port}", study.edit(), request=without)
    if "labels" in against:
        for key, value in request.labels.items():
            if key.startswith(DRIVER_PREFIX):
                continue
            labels = {name: want for name, want in request.labels.items() if name != key}
            asked = key.removeprefix(CAPABILITY_PREFIX) if value == ANY_VALUE else f"{key}={value}"
            yield study.trial(f"the job did not need {asked}", study.edit(), request=replace(request, labels=labels))
    for rule, others in (("fits", _without_conditions(request)), ("topology", _without_links(request))):
        for text, other in others if rule in against else ():
            yield study.trial(text, study.edit(), request=other)
    if "pin" in against and not request.service:
        yield study.trial(f"it was not pinned to {request.pin}", request=replace(request, pin=None))
    if "reserved" in against:
        override = replace(request, override_reservation=True)
        yield study.trial("it could take a reserved spare", study.edit(), request=override)


def _without_conditions(request: Request) -> Iterator[tuple[str, Request]]:
    """One ask without one condition of its selector, then without its selector."""
    for at, ask in enumerate(request.devices):
        conditions = ask.selector.expressions
        for condition in conditions:
            rest = Selector(tuple(other for other in conditions if other != condition))
            text = f"the job did not need {selector_text(Selector((condition,)))}"
            yield text, _replace_ask(request, at, replace(ask, selector=rest))
        if len(conditions) > 1:
            yield (
                f"the job did not need {selector_text(ask.selector)}",
                _replace_ask(request, at, replace(ask, selector=ANYTHING)),
            )


def _without_links(request: Request) -> Iterator[tuple[str, Request]]:
    """One ask whose devices need not be joined by NVLink."""
    for at, ask in enumerate(request.devices):
        if ask.topology != "any":
            yield (
                f"its {ask.count} {ask.kind} need not be joined by NVLink",
                _replace_ask(request, at, replace(ask, topology="any")),
            )


def _replace_ask(request: Request, at: int, ask: Ask) -> Request:
    return replace(request, devices=(*request.devices[:at], ask, *request.devices[at + 1 :]))


def _amounts_text(amounts: Amounts, *, differing_from: Amounts) -> str:
    """`2 vcpu and 64 MiB of memory`: the amounts that differ."""
    pairs = zip(RESOURCES, amounts, differing_from, strict=True)
    return " and ".join(amount(resource, number) for resource, number, other in pairs if number != other)


PROPOSALS: tuple[tuple[Callable[[Study], Iterator[Trial]], int], ...] = (
    (wait_for_reservation, 1),
    (uncordon_node, 1),
    (request_less, 1),
    (request_fewer_devices, 1),
    (remove_other_job, 1),
    (add_node, 1),
    (raise_budget, 1),
    (enlarge_tier, 2),
    (drop_own_rule, 2),
)
"""Kinds of change, the cheapest first, and the most suggestions of each kind."""
