"""Suggests the smallest changes that would make a job schedulable, and verifies each by planning it."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import chain, count, islice
from typing import NamedTuple

from rmctl.placement.amounts import Amounts
from rmctl.placement.context import context_of
from rmctl.placement.devices.matching import Ask, selector_text
from rmctl.placement.devices.topology import WHOLE
from rmctl.placement.filters import Rejection, first_rejection, list_rejections
from rmctl.placement.fleet import FleetView
from rmctl.placement.gang import gang
from rmctl.placement.node import Claim, NodeView
from rmctl.placement.policy import PoolPolicy, TierPolicy
from rmctl.placement.provisioning import shape_rejection
from rmctl.placement.request import (
    ANY_VALUE,
    CAPABILITY_PREFIX,
    CONTAINER,
    DRIVER_PREFIX,
    OWNER,
    PERMISSION_PREFIX,
    SYSTEM_PREFIX,
    Request,
    driver_label,
    label_text,
    permission_label,
    project_of,
    spoken,
    visible_owner_name,
)
from rmctl.placement.result import Placed, Unschedulable
from rmctl.placement.search.search import place
from rmctl.placement.wording import NEEDS_DURABLE, amount, expression_text
from rmctl.resources.commands import command
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.ports import find_conflict
from rmctl.resources.quantities import format_milli
from rmctl.resources.records.floating import ADDRESS_DRIVER_PREFIX
from rmctl.resources.records.links import SPREAD
from rmctl.resources.selectors import ANYTHING, Expression, Selector

MAX_SUGGESTIONS = 5
MAX_TRIALS_PER_KIND = 8
"""Maximum number of trials for each kind of change."""
DEFAULT_POOL = "default"
DEFAULT_LABELS = (driver_label("process"), permission_label("host"))
"""The labels that a node has without any agent option, so suggestions do not mention them."""


class Suggestion(NamedTuple):
    """`text` completes the sentence "would fit if …". `command` makes the change, if such a command exists."""

    text: str
    command: str | None = None


def would_fit(
    request: Request, fleet: FleetView, policy: PoolPolicy, *, size: int = 1, may_remove_jobs: bool = True
) -> tuple[Suggestion, ...]:
    """Suggest up to five changes that would each make the job schedulable, least disruptive first.

    The result is empty if the job already fits, or if no small change would help. For a gang, `size` members must fit.
    """
    fleet = fleet.copy()  # trials modify this copy temporarily, so they all share one index
    if policy.archived or not isinstance(place(request, fleet, policy).outcome, Unschedulable):
        return ()
    study = diagnose_request(request, fleet, policy)
    suggestions: list[Suggestion] = []
    for proposals, limit in PROPOSALS:
        if proposals is remove_other_job and not may_remove_jobs:
            continue
        confirmed = (
            suggestion
            for trial in islice(proposals(study), MAX_TRIALS_PER_KIND)
            if (suggestion := confirm_trial(trial, size))
        )
        suggestions.extend(islice(confirmed, limit))
    return tuple(suggestions[:MAX_SUGGESTIONS])


def diagnose_request(request: Request, fleet: FleetView, policy: PoolPolicy) -> Diagnosis:
    contexts = {tier.name: context_of(request, fleet, tier, policy.plugins) for tier in policy.tiers}
    nodes = (node for node in fleet.pool(request.pool) if node.tier in contexts)
    return Diagnosis(
        request, fleet, policy, tuple((node, list_rejections(request, node, contexts[node.tier])) for node in nodes)
    )


def confirm_trial(trial: SuggestionTrial, size: int = 1) -> Suggestion | None:
    """Return the trial's suggestion if the change makes the job schedulable."""
    with trial.fleet as fleet:
        result = place(trial.request, fleet, trial.policy).outcome
        if isinstance(result, Unschedulable) or (
            size > 1 and not gang(trial.request, fleet, trial.policy, size=size).members
        ):
            return None
    text, command = trial.suggestion
    target = result.node if isinstance(result, Placed) else f"a new {result.shape.instance_type} in {result.tier}"
    return Suggestion(f"{text} (it would run on {target})" if trial.include_placement else text, command)


class SuggestionTrial(NamedTuple):
    """A suggestion, plus the modified request, fleet and policy used to verify it."""

    suggestion: Suggestion
    include_placement: bool
    """Whether to append the resulting placement to the suggestion's text."""
    request: Request
    fleet: AbstractContextManager[FleetView]
    policy: PoolPolicy


class Diagnosis(NamedTuple):
    """An unschedulable request, together with every node in its pool and all the reasons why each node was rejected."""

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
    ) -> SuggestionTrial:
        trial_request, trial_policy = request or self.request, policy or self.policy
        return SuggestionTrial(
            Suggestion(text, command),
            request is not None,
            trial_request,
            fleet or nullcontext(self.fleet),
            trial_policy,
        )

    def edit_command(self) -> str:
        request = self.request
        if request.service:
            return command("edit", Ref("node-service", request.bundle))
        return command("edit", Ref("bundle", request.bundle, project_of(request.owner)))


def wait_for_reservation(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose waiting until one of the job's reservations starts."""
    request = diagnosis.request
    for claim in diagnosis.fleet.held_for(request.holders):
        if claim.start is not None and request.start is not None and claim.start > request.start:
            text = f"its reservation {spoken(claim.owner)} had started (it starts at {rfc3339(claim.start)})"
            yield diagnosis.trial(text, request=replace(request, start=claim.start, end=None))


def uncordon_node(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose uncordoning a node that rejects the job for no other reason."""
    for node, rejections in diagnosis.nodes:
        if node.no_schedule == ("cordoned",) and [rejection.filter for rejection in rejections] == ["schedulable"]:
            fleet = diagnosis.fleet.with_node(replace(node, no_schedule=()))
            yield diagnosis.trial(f"{node.name} was not cordoned", command("uncordon", node.name), fleet=fleet)


def label_node(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose labeling a node that only the job's `nodeSelector` excludes."""
    for node, rejections in diagnosis.nodes:
        labels = _labels_for(expression for expression in diagnosis.request.selector if not node.satisfies(expression))
        if labels and [rejection.filter for rejection in rejections] == ["labels"]:
            pairs = [f"{key}={value}" for key, (value, _) in labels.items()]
            overwrite = ("--overwrite",) if labels.keys() & node.labels.keys() else ()
            yield diagnosis.trial(
                f"{node.name} had the label {' and '.join(pairs)}",
                command("label", Ref("node", node.name), *pairs, *overwrite),
                fleet=diagnosis.fleet.with_node(replace(node, labels={**node.labels, **labels})),
            )


def _labels_for(expressions: Iterable[Expression]) -> dict[str, tuple[str, str]]:
    """Return labels that satisfy the expressions that list values. For the others, no value is the obvious one."""
    listing = (each for each in expressions if each.operator == "In" and not each.key.startswith(SYSTEM_PREFIX))
    return {expression.key: (str(expression.values[0]), "person") for expression in listing}


def request_less(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose the largest request that fits on an existing node, or on an instance that a tier can launch."""
    capacities = [
        node.over(diagnosis.request).free
        for node, rejections in diagnosis.nodes
        if {rejection.filter for rejection in rejections} == {"fits"}
    ]
    if diagnosis.policy.provisioning:
        capacities += [shape.capacity for tier in diagnosis.policy.tiers if tier.elastic for shape in tier.shapes]
    requested = diagnosis.request.asked
    reduced = {capacity.combine(requested, lambda have, want: max(0, min(have, want))) for capacity in set(capacities)}
    subject = "the job" if requested == diagnosis.request.amounts else "its group"
    for amounts in sorted(reduced, key=lambda each: (each[:], each.counted), reverse=True):
        if not amounts.combine(requested, lambda have, want: want and have < 1).is_zero:
            continue
        text = f"{subject} requested {_amounts_text(amounts, differing_from=requested)}"
        own = amounts.combine(diagnosis.request.amounts, min)
        yield diagnosis.trial(
            text, diagnosis.edit_command(), request=replace(diagnosis.request, amounts=own, room=amounts)
        )


def request_fewer_devices(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose requesting only as many devices as a node has available."""
    if any({rejection.filter for rejection in rejections} <= {"fits", "topology"} for _, rejections in diagnosis.nodes):
        for text, reduced in _with_fewer_devices(diagnosis.request):
            yield diagnosis.trial(text, diagnosis.edit_command(), request=reduced)


def _with_fewer_devices(request: Request) -> Iterator[tuple[str, Request]]:
    """Yield variants of the request that ask for fewer devices, smallest reduction first, each with a description."""
    max_count = max((ask.count for ask in request.devices), default=1)
    for reduction in range(1, max_count):
        for index, ask in enumerate(request.devices):
            if ask.units == WHOLE and ask.count > reduction:
                count = ask.count - reduction
                yield f"the job requested {count} {ask.kind}", _replace_ask(request, index, replace(ask, count=count))


def remove_other_job(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose removing one other job from a node, smallest job first."""
    removable, request = {"fits", "ports", "exclusive", "separate"}, diagnosis.request
    contexts = {
        tier.name: context_of(request, diagnosis.fleet, tier, diagnosis.policy.plugins)
        for tier in diagnosis.policy.tiers
    }
    others = [
        (claim.amounts, claim.owner, allocation, node, claim)
        for node, rejections in diagnosis.nodes
        if node.capacity.covers(request.asked) and {rejection.filter for rejection in rejections} <= removable
        for allocation, claim in _removal_candidates(node, request)
        if claim.owner not in request.allies and claim.owner not in request.members
        if not _is_in_other_replica(claim.owner, request)
    ]
    for _, _, allocation, node, claim in sorted(others, key=lambda entry: entry[:3]):
        remaining = {key: other for key, other in node.claims.items() if key != allocation}
        if first_rejection(request, node.with_claims(remaining), contexts[node.tier]):
            continue
        fleet = diagnosis.fleet.without((allocation,))
        if claim.reservation is not None and not claim.inside:
            yield diagnosis.trial(*_delete_reservation(claim, request), fleet=fleet)
            continue
        port = find_conflict(claim.ports, diagnosis.request.asked_ports)
        reason = f" (it holds {port})" if port else ""
        yield diagnosis.trial(
            f"{visible_owner_name(request, claim.owner)} was removed from {node.name}{reason}", fleet=fleet
        )


def _is_in_other_replica(owner: str, request: Request) -> bool:
    """That replica is serving while this job has no node."""
    bundle = f"{project_of(request.owner)}/{request.bundle}."
    return owner.startswith(bundle) and not owner.startswith(f"{bundle}{request.role}.")


def _removal_candidates(node: NodeView, request: Request) -> list[tuple[str, Claim]]:
    """Return the claims on the node whose removal might free enough capacity for the request.

    If the node has timed claims or node services, the effect of a removal is harder to predict, so all claims are
    returned.
    """
    sizes = {claim.amounts for claim in node.claims.values()}
    if not (node.timed or node.services):
        sizes = {size for size in sizes if node.free.plus(size).covers(request.asked)}
    return [(allocation, claim) for allocation, claim in node.claims.items() if claim.amounts in sizes]


def _delete_reservation(claim: Claim, request: Request) -> tuple[str, str | None]:
    """Return the text and command of a suggestion to delete the reservation that holds this claim.

    Even a reservation that has not started yet can block a job, because jobs have no end time.
    """
    name, now = claim.owner.rpartition("/")[2], request.start
    is_future = claim.start is not None and (now is None or claim.start > now)
    since = f" from {rfc3339(claim.start)}" if is_future and claim.start is not None else ""
    if project_of(claim.owner) != project_of(request.owner):
        return f"a reservation in another project did not hold {claim.node}{since}", None
    return f"reservation {name} did not hold {claim.node}{since}", command(
        "delete", Ref("reservation", name, project_of(claim.owner))
    )


def add_node(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose adding a node to a fixed tier.

    If the job has a port conflict, the node needs its own IP address, since nodes with the same address share ports.
    """
    needs_address = any(rejection.filter == "ports" for _, rejections in diagnosis.nodes for rejection in rejections)
    for tier in diagnosis.policy.tiers:
        if not tier.elastic:
            node = node_to_add(diagnosis.request, diagnosis.fleet, tier)
            fleet = diagnosis.fleet.with_node(node)
            text, command = f"{describe_node(node)} joined pool {node.pool}", join_command(node)
            if needs_address:
                text += " with its own address"
                command = f"{command} --address ADDRESS" if command else None
            yield diagnosis.trial(text, command, fleet=fleet)


def node_to_add(request: Request, fleet: FleetView, tier: TierPolicy) -> NodeView:
    """Return an empty node in this tier that fits the request, with its vCPUs rounded up to a power of two."""
    requested = request.asked
    vcpu = max(-(-requested.capacity_milli // 1000), requested.cores, 1)
    size = 1 << (vcpu - 1).bit_length()
    peer_zones = [min(zones) for _, zones in context_of(request, fleet, tier).zones]
    return NodeView(
        name=next_name(fleet, request.pool, tier.name),
        pool=request.pool,
        tier=tier.name,
        cloud=tier.kind,
        interruptible=tier.interruptible,
        zone=peer_zones[0] if peer_zones else "",
        capacity=Amounts(size * 1000, size, requested.memory_mib, requested.counted),
        labels={key: ("" if value == ANY_VALUE else value, "system") for key, value in request.labels.items()}
        | _labels_for(request.selector),
    )


def next_name(fleet: FleetView, pool: str, tier: str) -> str:
    """Return an unused node name that continues the tier's sequence: node-d after node-c, web-10 after web-9."""
    names = [node.name for node in fleet.pool(pool) if node.tier == tier] or ["node-`"]
    stem, letter, number = re.fullmatch(r"(.*?)(?:(?<=-)([a-z`])|(\d*))", names[-1]).groups("")  # type: ignore[union-attr]
    candidates = [f"{stem}{chr(code)}" for code in range(ord(letter) + 1, ord("z") + 1)] if letter else []
    first = int(number or 0) + 1
    prefix = stem if number else f"{names[-1].rstrip('`').rstrip('-')}-"
    numbered = (f"{prefix}{suffix}" for suffix in count(first))
    return next(name for name in chain(candidates, numbered) if fleet.node(name) is None)


def describe_node(node: NodeView) -> str:
    parts = [amount("vcpu", node.capacity.capacity_milli)]
    if node.capacity.memory_mib:
        parts.append(amount("memory", node.capacity.memory_mib))
    parts += [amount(name, number) for name, number in node.capacity.counted]
    parts += [_label_text(key, value) for key, (value, _) in node.labels.items() if key not in DEFAULT_LABELS]
    listed = f"{', '.join(parts[:-1])} and {parts[-1]}" if len(parts) > 1 else parts[0]
    return f"a node with {listed}" + (f" in {node.zone}" if node.zone else "")


def _label_text(key: str, value: str) -> str:
    if key.startswith(CAPABILITY_PREFIX):
        return key.removeprefix(CAPABILITY_PREFIX)
    if key.startswith(PERMISSION_PREFIX):
        return f"--allow {key.removeprefix(PERMISSION_PREFIX)}"
    if key == driver_label(OWNER):
        return "--run-as-owner"
    if key in map(driver_label, (CONTAINER, SPREAD)) or key.startswith(driver_label(ADDRESS_DRIVER_PREFIX)):
        return label_text(key, value)
    return f"{key}={value}" if value else key


def join_command(node: NodeView) -> str | None:
    """Return the command that joins the node, or None if the node needs a label that no option can set."""
    args = [node.name, "--cpu", format_milli(node.capacity.capacity_milli)]
    for key, (value, _) in node.labels.items():
        if key in DEFAULT_LABELS:
            continue
        if key.startswith(CAPABILITY_PREFIX) and not value:
            args += ["--capability", key.removeprefix(CAPABILITY_PREFIX)]
        elif key.startswith(SYSTEM_PREFIX) or not value:
            return None
        else:
            args += ["--label", f"{key}={value}"]
    for name, number in node.capacity.counted:
        args += ["--resource", f"{name}={number}"]
    if node.zone:
        args += ["--zone", node.zone]
    if node.pool != DEFAULT_POOL:
        args += ["--pool", node.pool]
    return command("node join", *args)


def enlarge_tier(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose raising a tier's node limit, or offering larger instance types. Instances offer no counted resources."""
    requested = diagnosis.request.asked
    for tier in diagnosis.policy.tiers if diagnosis.policy.provisioning and not requested.counted else ():
        nodes = sum(node.tier == tier.name for node, _ in diagnosis.nodes)
        if tier.max_nodes is not None and nodes >= tier.max_nodes and not tier.reserved:
            policy = _with_tier(diagnosis.policy, replace(tier, max_nodes=nodes + 1))
            yield diagnosis.trial(f"tier {tier.name} allowed {nodes + 1} nodes", _edit_pool(diagnosis), policy=policy)
        too_small = next((shape.capacity for shape in tier.shapes if not shape.capacity.covers(requested)), None)
        if too_small is not None and all(
            shape_rejection(diagnosis.request, shape, tier.name, diagnosis.fleet.services) for shape in tier.shapes
        ):
            needed = too_small.combine(requested, max)
            text = (
                f"tier {tier.name} had an instance type with at least {_amounts_text(needed, differing_from=too_small)}"
            )
            larger = tuple(replace(shape, capacity=shape.capacity.combine(requested, max)) for shape in tier.shapes)
            policy = _with_tier(diagnosis.policy, replace(tier, shapes=larger))
            yield diagnosis.trial(text, _edit_pool(diagnosis), policy=policy)


def accept_reclaims(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose the two ways to put a volume on an interruptible tier."""
    request = diagnosis.request
    if not request.durable:
        return
    excluded = {node: reason for node, reason in request.excluded.items() if reason != NEEDS_DURABLE}
    relaxed = replace(request, durable=False, excluded=excluded)
    yield diagnosis.trial("its bundle had persistentVolumes: false", diagnosis.edit_command(), request=relaxed)
    for tier in diagnosis.policy.tiers:
        if tier.interruptible:
            closed = {
                node.name: NEEDS_DURABLE for node, _ in diagnosis.nodes if node.interruptible and node.tier != tier.name
            }
            opened = replace(request, excluded=closed | excluded)
            policy = _with_tier(diagnosis.policy, replace(tier, interruptible=False))
            text = f"tier {tier.name} had reliability: durable"
            yield diagnosis.trial(text, _edit_pool(diagnosis), request=opened, policy=policy)


def raise_budget(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose raising the pool's budget."""
    for budget in diagnosis.policy.budgets if diagnosis.policy.provisioning else ():
        text = f"the pool could spend {budget:g} per hour"
        yield diagnosis.trial(text, _edit_pool(diagnosis), policy=diagnosis.policy.with_budget(budget))


def _with_tier(policy: PoolPolicy, changed: TierPolicy) -> PoolPolicy:
    tiers = tuple(changed if tier.name == changed.name else tier for tier in policy.tiers)
    return replace(policy, tiers=tiers)


def _edit_pool(diagnosis: Diagnosis) -> str:
    return command("edit", f"pool/{diagnosis.request.pool}")


def relax_constraint(diagnosis: Diagnosis) -> Iterator[SuggestionTrial]:
    """Propose dropping one of the job's own constraints."""
    request = diagnosis.request
    failed_filters = {rejection.filter for _, rejections in diagnosis.nodes for rejection in rejections}
    if "zone" in failed_filters:
        yield diagnosis.trial("sameAz was soft", diagnosis.edit_command(), request=replace(request, same_zone="soft"))
    if "exclusive" in failed_filters and request.exclusive:
        yield diagnosis.trial(
            "it could share a node", diagnosis.edit_command(), request=replace(request, exclusive=False)
        )
    if "separate" in failed_filters:
        for owner in sorted(request.separate):
            relaxed = replace(request, separate=request.separate - {owner})
            yield diagnosis.trial(
                f"it could share a node with {spoken(owner)}", diagnosis.edit_command(), request=relaxed
            )
    if "ports" in failed_filters:
        for port in request.asked_ports:
            ports, group = (
                tuple(p for p in port_list if p != port) for port_list in (request.ports, request.group_ports)
            )
            without = replace(request, ports=ports, group_ports=group)
            subject = "the job" if port in request.ports else "its group"
            yield diagnosis.trial(f"{subject} did not need port {port}", diagnosis.edit_command(), request=without)
    if "labels" in failed_filters:
        for key, value in request.labels.items():
            if key.startswith(DRIVER_PREFIX):
                continue
            labels = {name: want for name, want in request.labels.items() if name != key}
            requirement = key.removeprefix(CAPABILITY_PREFIX) if value == ANY_VALUE else f"{key}={value}"
            requirement = requirement.replace(PERMISSION_PREFIX, "permission ")
            yield diagnosis.trial(
                f"the job did not need {requirement}", diagnosis.edit_command(), request=replace(request, labels=labels)
            )
    for rule, relax in (("labels", _without_selector), ("fits", _without_conditions), ("topology", _without_links)):
        for text, other in relax(request) if rule in failed_filters else ():
            yield diagnosis.trial(text, diagnosis.edit_command(), request=other)
    if "pin" in failed_filters and not request.service:
        yield diagnosis.trial(f"it was not pinned to {request.pin}", request=replace(request, pin=None))
    if "reserved" in failed_filters:
        override = replace(request, override_reservation=True)
        yield diagnosis.trial("it could use a reserved spare", diagnosis.edit_command(), request=override)


def _without_selector(request: Request) -> Iterator[tuple[str, Request]]:
    for expression in request.selector:
        rest = tuple(other for other in request.selector if other != expression)
        yield f'its nodeSelector did not require "{expression_text(expression)}"', replace(request, selector=rest)


def _without_conditions(request: Request) -> Iterator[tuple[str, Request]]:
    """Yield variants of the request with a looser device selector, each with a description.

    For each ask, the selector's expressions are dropped one at a time, and then all together.
    """
    for index, ask in enumerate(request.devices):
        conditions = ask.selector.expressions
        for condition in conditions:
            remaining = Selector(tuple(other for other in conditions if other != condition))
            text = f"the job did not need {selector_text(Selector((condition,)))}"
            yield text, _replace_ask(request, index, replace(ask, selector=remaining))
        if len(conditions) > 1:
            yield (
                f"the job did not need {selector_text(ask.selector)}",
                _replace_ask(request, index, replace(ask, selector=ANYTHING)),
            )


def _without_links(request: Request) -> Iterator[tuple[str, Request]]:
    """Yield variants of the request in which one ask no longer requires NVLink, each with a description."""
    for index, ask in enumerate(request.devices):
        if ask.topology != "any":
            yield (
                f"its {ask.count} {ask.kind} did not need to be connected by NVLink",
                _replace_ask(request, index, replace(ask, topology="any")),
            )


def _replace_ask(request: Request, index: int, ask: Ask) -> Request:
    return replace(request, devices=(*request.devices[:index], ask, *request.devices[index + 1 :]))


def _amounts_text(amounts: Amounts, *, differing_from: Amounts) -> str:
    """Format only the amounts that differ from the second argument, such as `2 vCPU and 64 MiB of memory`."""
    pairs = zip(amounts.by_name().items(), differing_from.vector(amounts), strict=True)
    return " and ".join(amount(resource, number) for (resource, number), other in pairs if number != other)


PROPOSALS: tuple[tuple[Callable[[Diagnosis], Iterator[SuggestionTrial]], int], ...] = (
    (wait_for_reservation, 1),
    (uncordon_node, 1),
    (label_node, 1),
    (accept_reclaims, 2),
    (request_less, 1),
    (request_fewer_devices, 1),
    (remove_other_job, 1),
    (add_node, 1),
    (raise_budget, 1),
    (enlarge_tier, 2),
    (relax_constraint, 2),
)
"""Suggestion generators, cheapest change first, each with its maximum number of suggestions."""
