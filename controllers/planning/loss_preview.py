"""Reads from a sandbox what the loss of nodes, zones or tiers would do to the jobs."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from rmctl.controllers.cloud.failed_launches import launch_problems
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.job.core.restart_policy import restart_limit
from rmctl.controllers.planning.explanation import advice_of, explain
from rmctl.controllers.planning.image_sources import ImageSources, describe_lost_image, is_local_build
from rmctl.controllers.planning.sandbox import Sandbox
from rmctl.controllers.planning.survival import describe_brake
from rmctl.controllers.planning.traffic_preview import TrafficPreview
from rmctl.controllers.workloads.disruption.policy import is_serving, peers_of
from rmctl.placement import NodeView
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.volume import Volume
from rmctl.resources.names import Ref, job_display_name, job_ref, to_display_name
from rmctl.resources.records.loss_terms import describe_launch_doubt
from rmctl.resources.records.messages import abridged

PREFIXES = {"node/": "name", "zone=": "zone", "tier=": "tier"}
MAX_NAMED = 8
MAX_ADVISED_JOBS = 10
"""Finding advice takes several trial placements per job."""


class Loss(NamedTuple):
    """The nodes whose attribute `field` has this value."""

    field: str
    value: str

    @classmethod
    def parse(cls, text: str) -> Loss | None:
        prefix, value = text[:5], text[5:]
        return cls(PREFIXES[prefix], value) if prefix in PREFIXES and value else None


@dataclass
class NothingToLose(Exception):
    loss: Loss
    known: Sequence[str]

    def __str__(self) -> str:
        noun, value = "node" if self.loss.field == "name" else self.loss.field, self.loss.value
        problem = f'node "{value}" not found' if noun == "node" else f'no node is in {noun} "{value}"'
        return f"{problem}; " + (
            f"{noun}s: {abridged(self.known, MAX_NAMED)}" if self.known else f"there are no {noun}s"
        )


class LaunchEvidence(NamedTuple):
    """What is known before the sandbox runs, since its launches always succeed and so prove nothing."""

    problems: dict[tuple[str, str], str]
    """The last failed launch, by pool and tier."""
    booted: frozenset[str]

    @classmethod
    def read(cls, names: Iterable[str], reader: FleetReader) -> LaunchEvidence:
        pools = filter(None, (reader.by_name(Pool, name) for name in names))
        problems = {(pool.name, tier): text for pool in pools for tier, text in launch_problems(pool).items()}
        nodes = (node for pool, _ in problems for node in reader.fleet().pool(pool))
        return cls(problems, frozenset(node.name for node in nodes if node.booted))

    def find_doubt(self, node: NodeView | None) -> str | None:
        if node is None or node.name in self.booted or (node.pool, node.tier) not in self.problems:
            return None
        return describe_launch_doubt(node.tier, self.problems[node.pool, node.tier])


def preview_loss(sandbox: Sandbox, losses: Sequence[Loss], created: Collection[Ref] = ()) -> Document:
    """Let the sandbox's changes take effect, then silence the nodes and report on their jobs. Raises NothingToLose."""
    pools = sorted({node.spec.pool for node in sandbox.fleet.nodes.by_name.values()})
    evidence = sandbox.read(partial(LaunchEvidence.read, pools))
    sandbox.settle()
    views = [view for name in sorted(sandbox.fleet.nodes.by_name) if (view := sandbox.fleet.view.node(name))]
    nodes = sorted({name for loss in losses for name in _match(loss, views)})
    sandbox.assumptions.lost_zones = {loss.value for loss in losses if loss.field == "zone"}
    sandbox.assumptions.lost_tiers = {loss.value for loss in losses if loss.field == "tier"}
    report = sandbox.read(partial(_Report, sandbox, nodes, evidence, created))
    sandbox.write(partial(sandbox.assumptions.silence, names=nodes))
    sandbox.settle()
    return sandbox.read(report.to_document)


def _match(loss: Loss, nodes: Sequence[NodeView]) -> list[str]:
    if matches := [node.name for node in nodes if getattr(node, loss.field) == loss.value]:
        return matches
    raise NothingToLose(loss, sorted({getattr(node, loss.field) for node in nodes} - {""}))


class _Report:
    """Notes the state before the loss, to compare it with the state afterwards."""

    def __init__(
        self,
        sandbox: Sandbox,
        nodes: Sequence[str],
        evidence: LaunchEvidence,
        created: Collection[Ref],
        reader: FleetReader,
    ) -> None:
        self._evidence = evidence
        self._created = created
        self._sandbox, self._nodes, self._lost_at = sandbox, nodes, reader.now
        self._earlier_launches = set(sandbox.launches)
        self._spares = {name for name in sandbox.fleet.nodes.by_name if _is_spare(reader.fleet().node(name))}
        self._volumes = {
            volume.ref: volume for node in nodes for volume in reader.volumes_on(node) if volume.node == node
        }
        allocations = (allocation for node in nodes for allocation in reader.allocations(node=node))
        self._homes = {each.owner: each.node for each in allocations if each.owner.kind == "job" and not each.service}
        pools = (reader.by_name(Pool, sandbox.fleet.nodes.by_name[node].spec.pool) for node in nodes)
        self._pools = {pool.name: pool for pool in pools if pool is not None}
        told = [facts.lost_seconds for facts in map(reader.facts, nodes) if facts is not None]
        timeouts = (pool.spec.disconnect.lost_seconds for pool in self._pools.values())
        self._lost_seconds = max((*timeouts, *told), default=0.0)  # a lowered timeout applies once an agent reconnects
        self._limited_instances = [name for name in nodes if self._is_limited(sandbox.fleet.nodes.by_name[name])]
        self._advised = 0
        self._traffic = TrafficPreview(sandbox, nodes, reader)
        self._image_paths = dict(self._list_images_at_risk(reader))
        """What each job whose image no other node has needs for a pull. Empty for a local build."""
        self._stranded: dict[Ref, Job] = {}
        """The jobs that would lack their image. They start in the sandbox, where every pull succeeds."""
        sandbox.jobs.clear()
        sandbox.assumptions.boot_seconds.clear()

    def _list_images_at_risk(self, reader: FleetReader) -> Iterator[tuple[Ref, frozenset[Ref]]]:
        sources = ImageSources(reader, self._sandbox.fleet)
        for job in (found for found in map(reader.find, self._homes) if isinstance(found, Job)):
            needed = sources.list_needed(job)
            if (needed or is_local_build(job)) and not sources.has_copy(job, self._nodes):
                yield job.ref, needed

    def _is_limited(self, node: Node) -> bool:
        """Return True for a cloud instance that counts towards a limit for as long as it exists."""
        pool = self._pools.get(node.spec.pool)
        if pool is None or node.spec.instance is None or node.spec.tier in self._sandbox.assumptions.lost_tiers:
            return False
        tier = pool.spec.tier(node.spec.tier or "")
        return pool.spec.limits.spend_per_hour is not None or (tier is not None and tier.max_nodes is not None)

    def to_document(self, reader: FleetReader) -> Document:
        sandbox = self._sandbox
        restarted = (ref for ref, history in sandbox.jobs.items() if history.down_at is not None)
        users = (job_ref(name, ref.project) for ref, volume in self._volumes.items() for name in volume.status.users)
        refs = sorted({*self._homes, *restarted, *users}, key=lambda ref: (ref.project, ref.name))
        found = (job for ref in refs if isinstance(job := reader.find(ref), Job))
        jobs = [job for job in found if not job.spec.node_service and job.spec.active and not job.deleting]
        traffic = self._strand_jobs_without_image(reader, jobs)
        rows = [self._row(reader, job) for job in jobs]
        down = (job for job, row in zip(jobs, rows, strict=True) if row["outcome"] == "down")
        pools = self._pools.values()
        machines = (machine for name, machine in sandbox.launches.items() if name not in self._earlier_launches)
        return (
            {
                "nodes": list(self._nodes),
                "jobs": rows,
                "outages": list(dict.fromkeys(_entry(job) for job in down if not self._has_ready_peer(reader, job))),
                "volumes": [self._volume(volume) for volume in self._volumes.values()],
                "launches": [
                    {"instanceType": each.spec["instanceType"], "tier": each.tier, "pricePerHour": each.price}
                    | {"spare": bool(each.spec.get("spare"))}
                    | ({"problem": problem} if (problem := self._evidence.problems.get((each.pool, each.tier))) else {})
                    for each in machines
                ],
                "assumptions": {
                    "lostSeconds": self._lost_seconds,
                    "bootSeconds": sorted(sandbox.assumptions.boot_seconds),
                    "silentSeconds": max((each.spec.disconnect.silent_seconds for each in pools), default=0.0),
                    "keptInstances": self._limited_instances if any("wouldFit" in row for row in rows) else [],
                },
            }
            | ({"traffic": traffic} if traffic else {})
            | ({"incomplete": sandbox.problem} if sandbox.problem else {})
        )

    def _strand_jobs_without_image(self, reader: FleetReader, jobs: Sequence[Job]) -> list[Document]:
        """Return the rows for the traffic. A stranded job takes its routes down, and one may lead to a registry."""
        at_risk = [job for job in jobs if job.ref in self._image_paths and job.status.phase == "running"]
        while True:
            traffic = list(self._traffic.rows(reader, self._stranded.values()))
            down = {(row["name"], row["project"]) for row in traffic if row["outcome"] == "down"}
            more = {job.ref: job for job in at_risk if job.ref not in self._stranded and self._lacks_image(job, down)}
            if not more:
                return traffic
            self._stranded |= more

    def _lacks_image(self, job: Job, down: Collection[tuple[str, str]]) -> bool:
        if job.status.node in self._nodes:  # it is being held there
            return False
        if is_local_build(job):
            return job.status.node not in self._sandbox.launches  # a machine image may include it
        needed = self._image_paths[job.ref]
        return any(ref.name in self._nodes if ref.kind == "node" else (str(ref), ref.project) in down for ref in needed)

    def _row(self, reader: FleetReader, job: Job) -> Document:
        """`outcome` is back, down, idle (it would not be running anyway) or unknown."""
        sandbox, history = self._sandbox, self._sandbox.jobs[job.ref]
        volumes = [
            volume
            for name in job.spec.volumes.values()
            if (volume := self._volumes.get(Ref("volume", name, job.project)))
        ]
        row: Document = {"job": job_display_name(job.name), "project": job.project, "node": self._homes.get(job.ref)}
        row |= {"volumes": [to_display_name("volume", volume.name) for volume in volumes]}
        if job.ref in self._stranded:
            return row | {"outcome": "down", "reason": describe_lost_image(job)}
        alive = [each.node for each in reader.allocations(uid=job.uid) if each.node not in sandbox.assumptions.dead]
        home = sandbox.fleet.nodes.by_name.get(self._homes.get(job.ref, ""))
        if alive and job.spec.tasks is not None and home is not None and home.status.lost_at is not None:
            slots = {sandbox.launches.describe(each.node) for each in history.allocations} or set(alive)
            back = {"backAfterSeconds": round((history.placed_at or home.status.lost_at) - self._lost_at)}
            return row | {"outcome": "back", **back, "target": abridged(sorted(slots), MAX_NAMED), "spare": False}
        if alive and job.spec.tasks is None and is_serving(job):
            back_at, node = history.ready_at or history.placed_at or self._lost_at, job.status.node or alive[0]
            is_spare = node in self._spares or bool(
                node in sandbox.launches and sandbox.launches[node].spec.get("spare")
            )
            target = {"target": sandbox.launches.describe(node), "spare": is_spare}
            if doubt := self._evidence.find_doubt(reader.fleet().node(node)):
                target["doubt"] = doubt
            return row | {"outcome": "back", "backAfterSeconds": round(back_at - self._lost_at), **target}
        if sandbox.problem:
            return row | {"outcome": "unknown", "reason": sandbox.problem}
        if job.status.phase == "scheduled" and not volumes:
            return row | {"outcome": "idle", "reason": "will start at its scheduled time"}
        if job.status.phase == "completed":
            return row | {"outcome": "idle", "reason": "has completed"}
        return row | {"outcome": "down", **self._diagnose(reader, job, volumes)}

    def _diagnose(self, reader: FleetReader, job: Job, volumes: Sequence[Volume]) -> Document:
        if volumes:
            names = [
                f'"{name}"' for name, stored in job.spec.volumes.items() if any(stored == each.name for each in volumes)
            ]
            subject = f"volume {names[0]} is" if len(names) == 1 else f"volumes {', '.join(names)} are"
            return {"reason": f"its {subject} on {volumes[0].node}"}
        home, pool = self._sandbox.fleet.nodes.by_name.get(self._homes.get(job.ref, "")), self._pools.get(job.spec.pool)
        if home is not None and job.spec.on_disconnect == "hold":
            return {"reason": "onDisconnect is hold"}
        if home is not None and job.spec.node == home.name:
            return {"reason": f"it is pinned to {home.name}"}
        if (data := job.status.undeclared_data) is not None and job.awaited_data_node == data.node:
            return {"reason": f"it is {data.describe_pin()}"}
        if home is not None and pool is not None and home.status.phase == "silent":
            if not restart_limit(job.spec, pool):
                return {"reason": "its spec allows no restart"}
            silence = self._sandbox.fleet.nodes.silence_of(pool.name, reader.now)
            return {"reason": describe_brake(pool, silence, self._nodes)}
        if job.status.verdict is not None:
            return {"reason": job.status.verdict.message}
        refusal = conditions.find(job.status.conditions, "Unschedulable")
        if refusal is None or refusal.status != "True":
            ready = conditions.find(job.status.conditions, "Ready")
            return {"reason": "" if ready is None else f"it {ready.message}"}
        self._advised += 1
        explanation = explain(reader, job) if self._advised <= MAX_ADVISED_JOBS else None
        assumed_lost = (Ref("node", name) for name in self._nodes)  # a command would delete a healthy node
        advice = advice_of(explanation.would_fit if explanation else (), (*self._created, *assumed_lost))
        return {"reason": refusal.message, "wouldFit": list(advice)}

    def _has_ready_peer(self, reader: FleetReader, job: Job) -> bool:
        peers = peers_of(job, reader.bundle_jobs(job.spec.bundle, job.project), with_stopped=True)
        others = (peer for peer in peers if peer.uid != job.uid and peer.ref not in self._stranded)
        return job.spec.runs_to_completion or any(map(is_serving, others))

    def _volume(self, volume: Volume) -> Document:
        document = {"name": to_display_name("volume", volume.name), "project": volume.project, "node": volume.node}
        if (backup := volume.status.last_backup) is None:
            return document
        return document | {"lastBackupAt": rfc3339(backup.at), "lastBackupAgeSeconds": round(self._lost_at - backup.at)}


def _is_spare(node: NodeView | None) -> bool:
    return node is not None and node.unconsumed_spare


def _entry(job: Job) -> str:
    return f"{job.spec.bundle}/{job.spec.entry}" + ("" if job.project == "default" else f" in project {job.project}")
