"""The state that an address reconcile reads, and the nodes that should hold the address."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from rmctl.controllers.fleet.liveness.hearing import Hearing
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.traffic import find_edge
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.placement import driver_label
from rmctl.resources.instants import earliest
from rmctl.resources.kinds.address import Address, AddressObstacle
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.edge import SERVICE
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.node_service import PROJECT
from rmctl.resources.labels import ADDRESS_LABEL, FAILOVER_LABEL
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import NodeFacts
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.floating import Rank, address_driver

CLOSE_TIMEOUT_SECONDS = 10.0
"""How long after a switch the address waits for the update or the move that stops a demoted job."""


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
    heard_at: Mapping[str, float] = field(default_factory=dict)
    overdue: frozenset[str] = frozenset()
    """The edge nodes that have gone unheard for long enough to lose a replica."""
    next_check: float | None = None
    """When another node could become overdue."""
    evicted_at: Mapping[str, float] = field(default_factory=dict)
    """When the forced drain of a node times out."""

    def obstacles(self) -> dict[str, AddressObstacle]:
        """Return the edge nodes that are not candidates for the address."""
        proxies = sorted((job for job in self.jobs if job.spec.proxy), key=lambda job: job.name)
        return {job.spec.job_name: obstacle for job in proxies if (obstacle := self._find_obstacle(job))}

    def _find_obstacle(self, proxy: Job) -> AddressObstacle | None:
        node = self.nodes.get(proxy.spec.job_name)
        if node is None:
            return "NotSetUp"
        if not is_heard(node) or node.name in self.overdue:
            return "Unheard"
        if proxy.deleting or not is_serving(proxy):
            return "NoProxy"
        if node.name in self.reports and self.reports[node.name].stopped:
            return "NoKeepalived"
        return "Drained" if node.status.is_cordoned_by_drain else None

    def listed(self, incumbents: Collection[str]) -> dict[str, tuple[str, ...]]:
        """Return the ready instance on each node that should hold the address.

        If no edge node is a candidate, the `incumbents` keep it: a node that is about to go is better than none.
        """
        jobs = (job for job in self.jobs if is_serving(job) and not job.deleting and not job.spec.is_standby)
        ready = {
            node.name: (job.status.instance_id or "",)
            for job in jobs
            if (node := self.nodes.get(job.status.node or ""))
        }
        chosen = ready.keys() - self.obstacles() or incumbents
        return {node: instances for node, instances in ready.items() if node in chosen}


def observe(address: Address, reader: FleetReader) -> AddressView:
    spec, edge = address.spec, find_edge(reader)
    labelled = reader.by_label(Job, ADDRESS_LABEL, address.name, spec.project)
    jobs = [job for job in labelled if job.spec.address == address.name]
    user = min(jobs, key=lambda job: (job.deleting, job.created_at)).belongs_to if jobs else None
    jobs = [job for job in jobs if job.belongs_to == user]
    if edge is not None and edge.spec.address == address.name:
        user, jobs = edge.ref, list(reader.bundle_jobs(SERVICE, PROJECT))
    edge_nodes = {job.spec.job_name for job in jobs if job.spec.proxy}
    if spec.ip is None:
        names = edge_nodes | {job.status.node for job in jobs if job.status.node}
        assigned = (reader.by_name(Node, name) for name in sorted(names))
        nodes = [node for node in assigned if node is not None and node.spec.provider == "aws"]
    else:
        nodes = list(reader.by_label(Node, driver_label(address_driver(spec.ip)), "1"))
    facts = list(filter(None, (reader.facts(node.name) for node in nodes)))
    closing_until = max((_closing_until(job, reader) for job in jobs), default=0.0)
    overdue, next_check = _find_overdue(address, [each for each in facts if each.node in edge_nodes], reader)
    drains = filter(None, (reader.by_name(Drain, node.name) for node in nodes if node.status.is_cordoned_by_drain))
    return AddressView(
        user,
        jobs,
        {node.name: node for node in nodes},
        reports={each.node: rank for each in facts for rank in each.ranks if rank.ip == spec.ip},
        connected=frozenset(each.node for each in facts if each.connected),
        effects=reader.effects(address.uid),
        closing_until=closing_until if closing_until > reader.now else None,
        heard_at={each.node: each.last_heartbeat for each in facts},
        overdue=overdue,
        next_check=next_check,
        evicted_at={drain.spec.node: drain.status.ends_at or math.inf for drain in drains if drain.status.force},
    )


def _find_overdue(
    address: Address, edge_nodes: Sequence[NodeFacts], reader: FleetReader
) -> tuple[frozenset[str], float | None]:
    """Apply the test of failover, with any node that sends fast heartbeats as the witness.

    A node that has failed it stays overdue until it is heard, so that a late witness does not move the address back.
    """
    late = [node for node in edge_nodes if node.pace_seconds and reader.now >= node.overdue_at]
    overdue = {node.node for node in late if address.status.obstacles.get(node.node) == "Unheard"}
    suspects = [node for node in late if node.node not in overdue]
    if not suspects:
        return frozenset(overdue), None
    paced = {job.status.node for job in reader.by_label(Job, FAILOVER_LABEL, "true") if job.status.node}
    hearing, checks = Hearing.read(paced | {node.node for node in suspects}, reader), []
    for node in suspects:
        witnesses = (each for each in hearing.facts.values() if each.pace_seconds and each.node != node.node)
        verdicts = [hearing.judge(node, [witness], reader.now) for witness in witnesses]
        if any(verdict.is_overdue for verdict in verdicts):
            overdue.add(node.node)
        else:
            checks += [verdict.next_check for verdict in verdicts]
    return frozenset(overdue), earliest(checks)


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
    return active.since + CLOSE_TIMEOUT_SECONDS if is_about_to_stop(job) else 0.0


def is_about_to_stop(job: Job) -> bool:
    """Return True if the instance that was active is still running, only because its update or move is preparing."""
    status = job.status
    is_preparing = status.deferred is None or status.deferred.reason in ("Pulling", "Busy", "Replacing", "Moving")
    return is_serving(job) and status.instance_id == status.active_instance and is_preparing


def is_heard(node: Node) -> bool:
    return node.status.phase == "running"
