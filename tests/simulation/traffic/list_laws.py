"""Invariants of ready address lists, checked against the files that the simulated processes see."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.resources.kinds.job import Job
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.proxies import CONFIG
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.model.machine import READY_LIST, Process
from tests.simulation.promises import Harm, NotServing
from tests.simulation.traffic.failover_laws import active_role

if TYPE_CHECKING:
    from tests.simulation.world import World

RELOAD_TIMEOUT_SECONDS = 10.0 - 0.002
RELOAD_SECONDS = 2.0
"""Nothing waits for a list on a silent node, which needs this long to be reloaded when the node returns."""
ENDPOINT = re.compile(r"10\.[01]\.0\.[0-9]+:[0-9]+")


class ListLaws:
    def __init__(self, world: World) -> None:
        self._world = world
        self._withdrawn_at: dict[str, float] = {}
        """When each instance stopped being reported as ready, or its job was deleted."""
        self._ever_ready: set[str] = set()
        """Instances ever reported as ready. Others appear in a list only through the fallback to all placed jobs."""
        self._writes = itertools.count()
        self._last_write: dict[str, int] = {}
        self._became_ready: dict[str, tuple[float, int]] = {}
        """When each job last became ready, and with which write. One commit can hold many reconciles."""

    def job_written(self, before: Job | None, job: Job) -> None:
        self._last_write[job.uid] = next(self._writes)
        if ready_instance(job) not in (None, ready_instance(before)):
            self._became_ready[job.uid] = self._world.scheduler.now, self._last_write[job.uid]
        instance = ready_instance(before)
        if instance is not None and (job.deleting or instance != ready_instance(job)):
            self._withdrawn_at.setdefault(instance, self._world.scheduler.now)
        elif (instance := ready_instance(job)) is not None:
            self._withdrawn_at.pop(instance, None)
            self._ever_ready.add(instance)

    def command_issued(self, command: EffectRecord) -> None:
        """A listed instance is stopped only after a timeout, eviction, preemption, demotion or fallback."""
        job = self._world.watcher.jobs.get(command.uid)
        if command.kind != "StopJob" or job is None:
            return
        instance, now = command.request["instance"], self._world.scheduler.now
        process = self._world.find_process(command.target, instance)
        if process is None or process.facts.state != "ready" or not process.facts.ports:
            return
        is_preempted = job.status.preemption is not None and job.status.preemption.preempted_for is not None
        if is_preempted or self._world.watcher.disruptions.is_demoted(job, instance):
            return
        is_evicted = self._world.watcher.drains.evicts(job, command.target)
        if job.spec.address:
            self._check_address_has_left(job, process)
        for user, listed in (*self._lists(), *self._tables()):
            if not _is_listed_by(job, user):
                continue
            if self._address(process) not in listed:
                self._world.counts["stops after delisting"] += 1
            elif now - self._withdrawn_at.get(instance, now) >= RELOAD_TIMEOUT_SECONDS:
                self._world.counts["stops after a reload timeout"] += 1
            elif instance not in self._ever_ready:
                self._world.counts["stops of an instance in a fallback list"] += 1
            elif self._world.node(user.status.node or "").connected_for() <= RELOAD_SECONDS:
                self._world.counts["stops just after a list's node returned"] += 1
            elif self._ready_addresses(user, known_to=job) and not is_evicted:
                self._world.fail(f"{job.ref} issues {command.description}, but {user.ref} still lists it: {listed}")

    def _check_address_has_left(self, job: Job, process: Process) -> None:
        """An instance is not stopped while its node holds the address that another node's ready job should have."""
        watcher, node, now = self._world.watcher, self._world.node(process.facts.node), self._world.scheduler.now
        role = active_role(watcher.owners.get(job.owner or ""))
        others = (each for each in watcher.jobs.values() if each.spec.address and each.spec.role == role)
        has_successor = any(ready_instance(each) and each.status.node != node.name for each in others)
        is_excused = now - self._withdrawn_at.get(process.facts.id, now) >= RELOAD_TIMEOUT_SECONDS
        is_excused |= watcher.drains.evicts(job, node.name) or node.connected_for() < 1 or not node.link.open
        if has_successor and node.ranks.held and process.facts.id in node.ranks.granted.instances and not is_excused:
            self._world.fail(f"{process.facts.id} of {job.ref} is stopped while {node.name} still holds its address")

    def leftovers(self) -> Iterator[str | Harm]:
        """Ready lists match readiness."""
        for user, listed in self._lists():
            ready = self._ready_addresses(user)
            if not listed or (ready and sorted(ready) != sorted(listed)):
                yield NotServing(f"{user.ref} lists {listed}, but {ready} are ready")

    def _lists(self) -> Iterator[tuple[Job, list[str]]]:
        """Yield each ready job that has a list, with the addresses in its instance's file."""
        for job in self._world.watcher.jobs.values():
            process = (
                self._world.find_process(job.status.node, ready_instance(job)) if READY_LIST in job.spec.files else None
            )
            if process is not None and process.running and not job.deleting:
                yield job, (process.file(READY_LIST) or "").split()

    def _tables(self) -> Iterator[tuple[Job, list[str]]]:
        """Yield each ready proxy of the edge, with the addresses in its configuration."""
        for job in self._world.watcher.jobs.values():
            process = self._world.find_process(job.status.node, ready_instance(job)) if job.spec.proxy else None
            if process is not None and process.running and not job.deleting:
                yield job, ENDPOINT.findall(process.file(CONFIG) or "")

    def _ready_addresses(self, user: Job, known_to: Job | None = None) -> list[str]:
        jobs = (job for job in self._world.watcher.jobs.values() if _is_listed_by(job, user) and not job.deleting)
        jobs = (job for job in jobs if known_to is None or not self._became_ready_just_after(job, known_to))
        owners = self._world.watcher.owners
        jobs = (job for job in jobs if job.owner == user.owner or job.spec.role == active_role(owners[job.owner or ""]))
        processes = (self._world.find_process(job.status.node, ready_instance(job)) for job in jobs)
        return [self._address(p) for p in processes if p is not None and p.facts.state == "ready" and p.facts.ready]

    def _became_ready_just_after(self, job: Job, stopping: Job) -> bool:
        """Return True if the job became ready later in the commit than the decision to stop the other."""
        at, write = self._became_ready.get(job.uid, (None, 0))
        return at == self._world.scheduler.now and write > self._last_write[stopping.uid]

    def _address(self, process: Process) -> str:
        return f"{self._world.node(process.facts.node).inventory.address}:{process.facts.ports[0].partition('/')[0]}"


def _is_listed_by(job: Job, user: Job) -> bool:
    """A list names a job of its own replica, or of either replica of another bundle."""
    if user.spec.proxy:
        return job.spec.routed and job.spec.entry == "web"
    bundle, _, entry = (user.spec.files[READY_LIST].each or "").rpartition("/")
    same_replica = (job.owner, job.spec.role) == (user.owner, user.spec.role)
    return job.spec.entry == entry and (job.spec.bundle == bundle if bundle else same_replica)
