"""Reconciles an address: has it held by a node with a ready job of the active replica, or by an edge node."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.traffic import describe_obstacles
from rmctl.controllers.kinds.address.closing import awaited_holder, follow_closing
from rmctl.controllers.kinds.address.ranks import next_ranks
from rmctl.controllers.kinds.address.view import AddressView, is_about_to_stop, is_heard, observe
from rmctl.controllers.providers.elastic_ips import PROVIDER
from rmctl.controllers.runtime.builder import Builder
from rmctl.controllers.runtime.decision import Decision, Facts, ForgetEffects
from rmctl.controllers.runtime.watches import Watches
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources import deletion
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import quoted
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.kinds.address import Address, AddressObstacle, AddressStatus, ElasticIp
from rmctl.resources.kinds.edge import Edge
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.route import HTTP
from rmctl.resources.labels import ADDRESS_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.reasons import AddressReason, CommonReason, is_ready_reason
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.effect_kinds import ASSOCIATE_ADDRESS, SET_RANK
from rmctl.resources.records.event import Event
from rmctl.resources.records.floating import Rank, unit_name
from rmctl.store import effects, listing
from rmctl.store.db.transaction import Tx

RANKS_FINALIZER = "rmctl/ranks"
CHECK_SECONDS = 60.0
CONTEST_POLL_SECONDS = 1.0
State = Builder[AddressStatus]


def _availability(node: Node) -> tuple[bool, bool]:
    return node.status.is_cordoned_by_drain, is_heard(node)


def _addresses_of(tx: Tx, job: Job) -> Sequence[Ref]:
    return listing.list_refs(tx, "address") if job.spec.proxy == HTTP or ADDRESS_LABEL in job.labels else ()


def _standing(job: Job) -> object:
    spec, status = job.spec, job.status
    if not (spec.address or spec.proxy):
        return None
    closing = spec.is_demoted and (bool(status.pending_stops), status.observed_generation, is_about_to_stop(job))
    instance = is_serving(job), status.instance_id, status.node
    return instance, status.ended, spec.scaled_to_zero, spec.replica, spec.address, job.deleting, closing


class AddressController:
    kind = "address"
    watches = (
        Watches(Job, _addresses_of, when=lambda old, new: _standing(old) != _standing(new)),
        Watches(
            Edge, on=("spec", "metadata", "removal"), why_unfiltered="the edge may have named another address before"
        ),
        Watches(Node, on=("status", "removal"), when=lambda old, new: _availability(old) != _availability(new)),
    )

    def observe(self, resource: Address, reader: FleetReader) -> AddressView:
        return observe(resource, reader)

    def decide(self, resource: Address, view: AddressView, facts: Facts) -> Decision:
        view = replace(view, user=None, jobs=()) if resource.deleting else view
        before = resource.status
        listed = view.listed(incumbents={*before.holders, *before.ranks})
        state = State(now=facts.now, status=before).with_status(
            observed_generation=resource.generation,
            user=str(view.user or ""),
            listed=tuple(sorted(listed)),
            obstacles=view.obstacles(),
        )
        state = state.adding(changes=(ForgetEffects(tuple(record for record in view.effects if record.final)),))
        spec = resource.spec
        state = state.requeue_at(None if view.closing_until == math.inf else view.closing_until).requeue_at(
            view.next_check
        )
        state = follow_closing(state, resource, view)
        state = _associate(state, spec.aws, view) if spec.aws else _rank(state, spec.ip or "", listed, view)
        status, others = state.status, tuple(name for name in resource.finalizers if name != RANKS_FINALIZER)
        if resource.deleting:
            undeliverable = (each for each in view.effects if each.target not in view.connected and not each.final)
            state = state.adding(cancel=(each.key for each in undeliverable))
        is_free = resource.deleting and view.connected.isdisjoint(status.ranks)
        state = replace(state, finalizers=others if is_free else (*others, RANKS_FINALIZER))
        if status.holders != before.holders and len(status.holders) == 1:
            state = state.adding(events=(Event("AddressMoved", f"is held by {status.holders[0]}"),))
        if (status.holders, status.listed) != (before.holders, before.listed):
            state = state.adding(enqueue=(job.ref for job in view.jobs if job.status.pending_stops))
        return state.with_status(conditions=tuple(_conditions(resource, status, view))).decision()


def _rank(state: State, ip: str, listed: Mapping[str, tuple[str, ...]], view: AddressView) -> State:
    """Send one command at a time per node. A command that has not been confirmed may have been applied."""
    if (closing := awaited_holder(state.status)) is not None:
        listed = {**listed, closing: view.reports[closing].instances}  # so that no other node outranks it yet
    sent = {record.target: record.request["rank"] for record in view.effects if not record.final}
    ranks = {node: max(report.rank, sent.get(node, 0)) for node, report in view.reports.items()}
    claimants = [node for node, report in sorted(view.reports.items()) if report.held and is_heard(view.nodes[node])]
    holders = view.connected.intersection(claimants)
    confirmed = {node: report.rank for node, report in view.reports.items() if node in holders and node in listed}
    desired = next_ranks(ip, listed, ranks | confirmed, holders) if view.user else dict.fromkeys(ranks, Rank(ip))
    for node, rank in sorted(desired.items()) if view.closing_until is None else ():
        reported = replace(view.reports.get(node, rank), held=False, stopped=False)
        if node in view.connected and node not in (*sent, closing) and reported != rank:
            request = {"ip": ip, "rank": rank.rank, "instances": list(rank.instances)}
            state, ranks[node] = _send(state, SET_RANK, effects.AGENTS, request, node), max(ranks[node], rank.rank)
    state = state.with_status(ranks={node: rank for node, rank in sorted(ranks.items()) if rank})
    return _with_holders(state, claimants, view)


def _with_holders(state: State, claimants: Sequence[str], view: AddressView) -> State:
    """A dead holder cannot withdraw its claim, so a conflict counts once two nodes have reported since it began."""
    before = state.status
    if len(claimants) < 2:
        return state.with_status(holders=tuple(claimants), contested_since=None)
    since = state.now if before.contested_since is None else min(before.contested_since, state.now)
    confirmed = tuple(node for node in claimants if view.heard_at[node] > since)
    if len(confirmed) > 1:
        return state.with_status(holders=confirmed, contested_since=since)
    latest = set(claimants) - set(before.holders) if before.contested_since is None else set(before.holders)
    holder = max(claimants, key=lambda node: (node in view.connected, view.reports[node].rank, node in latest))
    return state.with_status(holders=(holder,), contested_since=since).requeue_at(state.now + CONTEST_POLL_SECONDS)


def _associate(state: State, ip: ElasticIp, view: AddressView) -> State:
    """Keep the holder while it is listed. Repeating the effect reads the association back, and repairs it."""
    for record in view.effects:
        if record.state == "applied":
            state = state.with_status(holders=(record.target,), checked_at=state.now)
    if view.closing_until is not None or awaited_holder(state.status):
        return state
    status = state.status
    target = next((node for node in (*status.holders, *status.listed) if node in status.listed), None)
    if pending := next((record for record in view.effects if not record.final), None):
        is_unwanted = pending.target != target and not pending.cancelled
        return state.with_status(checked_at=None).adding(cancel=(pending.key,) if is_unwanted else ())
    if target is None:
        return state.with_status(holders=())
    if target in status.holders and state.now < (due := (status.checked_at or 0.0) + CHECK_SECONDS):
        return state.requeue_at(due)
    instance = (view.nodes[target].status.provider_id or "").rpartition("/")[2]
    request = {"region": ip.region, "allocation": ip.allocation, "instance": instance}
    return _send(state, ASSOCIATE_ADDRESS, PROVIDER, request, target)


def _send(state: State, kind: str, provider: str, request: Document, node: str) -> State:
    steps = state.status.steps + 1
    effect = Effect(kind, f"hold/{steps}", provider, request, target=node)
    return state.with_status(steps=steps).adding(effects=(effect,))


def _conditions(address: Address, status: AddressStatus, view: AddressView) -> Iterator[Condition]:
    reason, message = _state(address, status, view)
    yield condition("Ready", is_ready_reason("address", reason), reason, message).because_of(
        _cause(reason, status, view)
    )
    if len(status.holders) > 1:
        yield condition("Contested", True, "Contested", _describe_contest(status.holders))
    elif find(address.status.conditions, "Contested"):
        yield condition("Contested", False, "Held", "has at most one holder")


def _state(address: Address, status: AddressStatus, view: AddressView) -> tuple[AddressReason | CommonReason, str]:
    """Return the reason and the message of the Ready condition."""
    ip, holders, listed = address.spec.ip, status.holders, status.listed
    if address.deleting:
        return "Deleting", deletion.progress("releasing it")
    if view.user is None:
        return "Unused", f"is not used; set `address: {address.name}` in a job or in the edge"
    if not listed and any(job.status.ended for job in view.jobs):
        return "Unused", f"is not used, because {view.user} has reached its endDateTime"
    if not listed and any(job.spec.scaled_to_zero for job in view.jobs):
        return "Unused", f"is not used, because its entry in {view.user} is scaled to zero"
    if not any(node in holders or status.obstacles.get(node) in (None, "Drained") for node in listed):
        return "NoBackend", f"has nowhere to go, because {_explain_unlisted(address, status, view.user, view)}"
    errors = (each.error for each in view.effects if each.error and each.target in listed and not each.final)
    error, is_held = next(errors, ""), len(holders) == 1 and holders[0] in listed
    stopped: dict[str, AddressObstacle] = {
        node: "NoKeepalived"
        for node, report in sorted(view.reports.items())
        if report.stopped and node in view.connected
    }
    if is_held and not (error and address.spec.aws):
        held = f"is held by {holders[0]} for {view.user}"
        problems = status.obstacles if holders[0] in status.obstacles else stopped
        return "Held", f"{held}; {describe_obstacles(address.spec, problems)}" if problems else held
    reason: AddressReason = "Contested" if len(holders) > 1 else "Moving"
    if not stopped.keys().isdisjoint((*holders, *listed)):
        return reason, f"cannot move, because {describe_obstacles(address.spec, stopped)}"
    if len(holders) > 1:
        return reason, _describe_contest(holders)
    if closing := awaited_holder(status):
        return reason, _describe_closing(closing, address, status, view)
    hint = f"; if this lasts, check `systemctl status {unit_name(ip)}` there" if ip else ""
    return reason, f"is moving to {' or '.join(listed)}" + (f": {error}" if error else hint)


def _cause(reason: str, status: AddressStatus, view: AddressView) -> Ref | None:
    """A node that is drained, is not set up or lacks keepalived is healthy, so the address itself is then the root."""
    if reason != "NoBackend":
        return None
    if not status.obstacles:
        return view.user
    for node, obstacle in status.obstacles.items():
        if obstacle == "Unheard":
            return Ref("node", node)
    return next((job.ref for job in view.jobs if status.obstacles.get(job.spec.job_name) == "NoProxy"), None)


def _explain_unlisted(address: Address, status: AddressStatus, user: Ref, view: AddressView) -> str:
    if status.obstacles:
        return describe_obstacles(address.spec, status.obstacles)
    node = next((job.status.node for job in view.jobs if is_serving(job) and job.status.node not in view.nodes), None)
    if node is None:
        return f"{user} has no ready job; see {quoted('why', user)}"
    return describe_obstacles(address.spec, {node: "NotSetUp"})


def _describe_closing(node: str, address: Address, status: AddressStatus, view: AddressView) -> str:
    successors = " or ".join(status.listed)
    keeps_proxy = any(job.spec.job_name == node and not job.deleting for job in view.jobs)
    if address.spec.aws is None and keeps_proxy and status.obstacles.get(node) == "NoProxy":
        return f"is waiting for the proxy on {node} to restart, and moves to {successors} if that fails"
    return f"is moving to {successors} once {node} has finished its open requests"


def _describe_contest(holders: Sequence[str]) -> str:
    advice = "one of them is down or cut off, or the network drops VRRP (IP protocol 112)"
    return f"is reported by {' and '.join(holders)}, whose keepalived cannot hear each other: {advice}"
