"""Reconciles an address: has it held by a node with a ready job of the active replica, or by an edge node."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.traffic import find_edge
from rmctl.controllers.kinds.address.ranks import next_ranks
from rmctl.controllers.providers.agent_driver import SET_RANK
from rmctl.controllers.providers.elastic_ips import ASSOCIATE, PROVIDER
from rmctl.controllers.runtime.builder import Builder
from rmctl.controllers.runtime.decision import Decision, Facts, ForgetEffects
from rmctl.controllers.runtime.watches import Watches
from rmctl.controllers.workloads.disruption import is_serving
from rmctl.placement import driver_label
from rmctl.resources import deletion
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import quoted
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.instants import whole_milliseconds
from rmctl.resources.kinds.address import Address, AddressStatus, ElasticIp
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.edge import SERVICE, Edge
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.kinds.route import HTTP
from rmctl.resources.labels import ADDRESS_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.reasons import AddressReason, CommonReason, is_ready_reason
from rmctl.resources.records.allocation import DRAINING
from rmctl.resources.records.effect import Effect, EffectRecord
from rmctl.resources.records.event import Event
from rmctl.resources.records.floating import Rank, address_driver, unit_name
from rmctl.store import effects, listing
from rmctl.store.db.transaction import Tx

RANKS_FINALIZER = "rmctl/ranks"
CHECK_SECONDS = 60.0
CLOSE_TIMEOUT_SECONDS = 10.0
"""How long after a switch the address waits for the update or the move that stops a demoted job."""
State = Builder[AddressStatus]


@dataclass(frozen=True)
class AddressView:
    user: Ref | None
    jobs: Sequence[Job]
    """The jobs of that bundle entry or edge, in both replicas."""
    nodes: Mapping[str, Node]
    """The nodes that could hold the address."""
    reports: Mapping[str, Rank]
    connected: frozenset[str]
    effects: Sequence[EffectRecord]
    closing_until: float | None = None
    """Set while a demoted job is about to close its connections, for which it still needs the address."""

    def listed(self) -> dict[str, tuple[str, ...]]:
        """Return the ready instance on each node that should hold the address. A drained edge node should not."""
        ready = (job for job in self.jobs if is_serving(job) and not job.deleting and not job.spec.is_standby)
        return {
            node.name: (job.status.instance_id or "",)
            for job in ready
            if (node := self.nodes.get(job.status.node or "")) and not (job.spec.proxy and _is_drained(node))
        }


def _closing_until(job: Job, reader: FleetReader) -> float:
    """Return the Unix time until which a demoted job keeps the address, unless it is told to stop before.

    After a failure, the address does not wait, because the job's node may be gone.
    """
    bundle = reader.by_name(Bundle, job.spec.bundle, job.project) if job.spec.is_demoted else None
    active = None if bundle is None else bundle.status.active
    if active is None or active.reason not in ("Planned", "Requested"):
        return 0.0
    if job.status.pending_stops or job.status.observed_generation != job.generation:
        return math.inf  # the job's own reconcile ends these
    return active.since + CLOSE_TIMEOUT_SECONDS if _is_about_to_stop(job) else 0.0


def _is_about_to_stop(job: Job) -> bool:
    """Return True if the instance that was active is still running, only because its update or move is preparing."""
    status = job.status
    is_preparing = status.deferred is None or status.deferred.reason in ("Pulling", "Busy", "Replacing", "Moving")
    return is_serving(job) and status.instance_id == status.active_instance and is_preparing


def _is_drained(node: Node) -> bool:
    return any(block.reason == DRAINING for block in node.status.no_schedule)


def _availability(node: Node) -> tuple[bool, bool]:
    return _is_drained(node), _is_heard(node)


def _addresses_of(tx: Tx, job: Job) -> Sequence[Ref]:
    return listing.list_refs(tx, "address") if job.spec.proxy == HTTP or ADDRESS_LABEL in job.labels else ()


def _standing(job: Job) -> object:
    spec, status = job.spec, job.status
    if not (spec.address or spec.proxy):
        return None
    closing = spec.is_demoted and (bool(status.pending_stops), status.observed_generation, _is_about_to_stop(job))
    return is_serving(job), status.instance_id, status.node, spec.replica, spec.address, job.deleting, closing


class AddressController:
    kind = "address"
    watches = (
        Watches(Job, _addresses_of, when=lambda old, new: _standing(old) != _standing(new)),
        Watches(Edge, on=("spec", "metadata", "removal")),
        Watches(Node, on=("status", "removal"), when=lambda old, new: _availability(old) != _availability(new)),
    )

    def observe(self, resource: Address, reader: FleetReader) -> AddressView:
        spec, edge = resource.spec, find_edge(reader)
        labelled = reader.by_label(Job, ADDRESS_LABEL, resource.name, spec.project)
        jobs = [job for job in labelled if job.spec.address == resource.name]
        user = min(jobs, key=lambda job: (job.deleting, job.created_at)).belongs_to if jobs else None
        jobs = [job for job in jobs if job.belongs_to == user]
        if edge is not None and edge.spec.address == resource.name:
            user, jobs = edge.ref, list(reader.bundle_jobs(SERVICE, PROJECT))
        if spec.ip is None:
            assigned = (reader.by_name(Node, job.status.node) for job in jobs if job.status.node)
            nodes = [node for node in assigned if node is not None and node.spec.provider == "aws"]
        else:
            nodes = list(reader.by_label(Node, driver_label(address_driver(spec.ip)), "1"))
        facts = list(filter(None, (reader.facts(node.name) for node in nodes)))
        reports = {each.node: rank for each in facts for rank in each.ranks if rank.ip == spec.ip}
        connected = frozenset(each.node for each in facts if each.connected)
        by_name, until = (
            {node.name: node for node in nodes},
            max((_closing_until(job, reader) for job in jobs), default=0.0),
        )
        closing_until = until if until > reader.now else None
        return AddressView(user, jobs, by_name, reports, connected, reader.effects(resource.uid), closing_until)

    def decide(self, resource: Address, view: AddressView, facts: Facts) -> Decision:
        view = replace(view, user=None, jobs=()) if resource.deleting else view
        listed, before = view.listed(), resource.status
        state = State(now=whole_milliseconds(facts.now), status=before).with_status(
            observed_generation=resource.generation, user=str(view.user or ""), listed=tuple(sorted(listed))
        )
        state = state.adding(changes=(ForgetEffects(tuple(record for record in view.effects if record.final)),))
        spec = resource.spec
        state = state.requeue_at(None if view.closing_until == math.inf else view.closing_until)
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


def _is_heard(node: Node) -> bool:
    return node.status.phase == "running"


def _rank(state: State, ip: str, listed: Mapping[str, tuple[str, ...]], view: AddressView) -> State:
    """Send one command at a time per node. A command that has not been confirmed may have been applied."""
    sent = {record.target: record.request["rank"] for record in view.effects if not record.final}
    ranks = {node: max(report.rank, sent.get(node, 0)) for node, report in view.reports.items()}
    heard = {name for name in view.connected if _is_heard(view.nodes[name])}
    holders = tuple(node for node, report in sorted(view.reports.items()) if report.held and node in heard)
    confirmed = {node: report.rank for node, report in view.reports.items() if node in holders and node in listed}
    desired = next_ranks(ip, listed, ranks | confirmed, holders) if view.user else dict.fromkeys(ranks, Rank(ip))
    for node, rank in sorted(desired.items()) if view.closing_until is None else ():
        reported = replace(view.reports.get(node, rank), held=False, stopped=False)
        if node in view.connected and node not in sent and reported != rank:
            request = {"ip": ip, "rank": rank.rank, "instances": list(rank.instances)}
            state, ranks[node] = _send(state, SET_RANK, effects.AGENTS, request, node), max(ranks[node], rank.rank)
    return state.with_status(holders=holders, ranks={node: rank for node, rank in sorted(ranks.items()) if rank})


def _associate(state: State, ip: ElasticIp, view: AddressView) -> State:
    """Keep the holder while it is listed. Repeating the effect reads the association back, and repairs it."""
    for record in view.effects:
        if record.state == "applied":
            state = state.with_status(holders=(record.target,), checked_at=state.now)
    if view.closing_until is not None:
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
    return _send(state, ASSOCIATE, PROVIDER, request, target)


def _send(state: State, kind: str, provider: str, request: Document, node: str) -> State:
    steps = state.status.steps + 1
    effect = Effect(kind, f"hold/{steps}", provider, request, target=node)
    return state.with_status(steps=steps).adding(effects=(effect,))


def _conditions(address: Address, status: AddressStatus, view: AddressView) -> Iterator[Condition]:
    reason, message = _state(address, status, view)
    yield condition("Ready", is_ready_reason("address", reason), reason, message)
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
    if not listed:
        return "NoBackend", f"has nowhere to go, because {_explain_unlisted(ip, view.user, view)}"
    errors = (each.error for each in view.effects if each.error and each.target in listed and not each.final)
    error, is_held = next(errors, ""), len(holders) == 1 and holders[0] in listed
    stopped = [node for node, report in sorted(view.reports.items()) if report.stopped and node in view.connected]
    remedy = f"keepalived is not running on {', '.join(stopped)}: run `systemctl start {unit_name(ip or '')}` there"
    if is_held and not (error and address.spec.aws):
        held = f"is held by {holders[0]} for {view.user}"
        return "Held", f"{held}; {remedy}" if stopped else held
    reason: AddressReason = "Contested" if len(holders) > 1 else "Moving"
    if stopped or len(holders) > 1:
        return reason, f"cannot move, because {remedy}" if stopped else _describe_contest(holders)
    hint = f"; if this lasts, check `systemctl status {unit_name(ip)}` there" if ip else ""
    return reason, f"is moving to {' or '.join(listed)}" + (f": {error}" if error else hint)


def _explain_unlisted(ip: str | None, user: Ref, view: AddressView) -> str:
    node = next((job.status.node for job in view.jobs if is_serving(job) and job.status.node not in view.nodes), None)
    if node is None:
        return f"{user} has no ready job; see {quoted('why', user)}"
    if ip is None:
        return f"{node} is not an instance that rmctl has launched on AWS"
    return f"{node} has not been set up: run `rmctl node address {ip}` there, as root"


def _describe_contest(holders: Sequence[str]) -> str:
    advice = "one of them is down or cut off, or the network drops VRRP (IP protocol 112)"
    return f"is reported by {' and '.join(holders)}, whose keepalived cannot hear each other: {advice}"
