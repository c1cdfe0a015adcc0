"""Reads what the planner needs to know about a pool: its score, and which jobs and nodes it must leave alone."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from itertools import takewhile
from typing import NamedTuple

from rmctl.controllers.cloud.instance_description import GPU
from rmctl.controllers.cloud.outdated import find_difference
from rmctl.controllers.fleet.avoided_zones import AVOID_SECONDS
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.tier_rollouts.progress import proven_at
from rmctl.controllers.fleet.traffic import find_edge
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.drain.obstacles import DrainContext, find_obstacles
from rmctl.controllers.kinds.drain.view import observe_jobs
from rmctl.controllers.planning.explanation import request_of
from rmctl.controllers.scheduling.backlog import is_unschedulable
from rmctl.controllers.scheduling.placement_requests import asks_of, owner_of
from rmctl.controllers.workloads.awaited_steps import is_finite_job
from rmctl.controllers.workloads.disruption.policy import cost_of_move, is_available, is_movable
from rmctl.placement import Claim
from rmctl.placement.criteria import BOTH_INTERRUPTIBLE, violations
from rmctl.placement.loans import bookings_on
from rmctl.resources import conditions
from rmctl.resources.commands import quoted
from rmctl.resources.durations import HOUR
from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.address import Address
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.drain import Drain, DrainSpec
from rmctl.resources.kinds.failover import lacks_durable_replica
from rmctl.resources.kinds.interruption import INTERRUPTION_LABEL
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool, Tier
from rmctl.resources.kinds.pool_improvement import ImprovementStatus, PlannedLaunch, Reason
from rmctl.resources.kinds.spare_pool import SparePool
from rmctl.resources.kinds.tier_rollout import TierRollout
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.quantities import format_price
from rmctl.resources.records.allocation import DRAINING, POOL_CORDONS
from rmctl.resources.records.machine import LaunchRequest
from rmctl.resources.records.messages import counted

REST_SECONDS = HOUR
"""How long a job is left alone after a move, and a node after an action that did not complete."""
RETRY_SECONDS = 60.0
"""How long a node is left alone after a refused launch, which may leave no backoff, or after jobs got in the way."""


class Score(NamedTuple):
    """Lower is better. Every action but a partial replacement must lower it, so the planner cannot oscillate."""

    broken_rules: int
    outdated_instances: int
    waiting_gpu_jobs: int
    instances: int
    tier_positions: int
    """The sum over all instances. It outranks the price, which does not show that a reservation is already paid for."""
    price_per_hour: float


class NoAction(NamedTuple):
    """Why jobs may not leave their node, or have nowhere to go."""

    message: str


class Survey:
    """`fleet` must be a copy that matches the reader, because candidates are tried out on it."""

    def __init__(self, reader: FleetReader, fleet: Fleet, pool: Pool) -> None:
        self.reader, self.fleet, self.view, self.pool, self.now = reader, fleet, fleet.view, pool, reader.now
        self.state = pool.status.improvement or ImprovementStatus()
        self.provisioner = reader.provisioner(pool)
        self.nodes = {node.name: node for node in fleet.nodes.list_all(pool.name) if node.status.terminate is None}
        self.instances = [node for node in self.nodes.values() if node.spec.provider != "agent"]
        self._bundles: dict[Ref, Sequence[Job]] = {}
        self.wake_times: set[float] = set()
        """When the obstacles that were met end by themselves."""
        self.awaited: set[Ref] = set()
        """The resources whose next change may remove an obstacle that was met."""
        self.resting: set[str] = set()
        """The nodes that are only waiting their turn, which is no reason to call a rollout stalled."""
        self.undrainable: set[str] = set()
        """The nodes whose obstacle would stop an operator's drain too."""

    @cached_property
    def rollouts(self) -> dict[str, TierRollout]:
        """The active rollouts by tier. A canary counts as passed on time, even if the pool has yet to record that."""
        rollouts = {rollout.tier: rollout for rollout in self.state.rollouts if rollout.is_active}
        for tier, rollout in rollouts.items():
            if rollout.canary is not None and rollout.halt is None:
                jobs = {job.uid: job for job in map(self.reader.job_by_uid, rollout.canary.jobs) if job is not None}
                passes_at = proven_at(rollout, jobs)
                if passes_at is not None and passes_at <= self.now:
                    rollouts[tier] = updated(rollout, phase="rolling", canary=None)
                elif passes_at is not None:
                    self.wake_times.add(passes_at)
        return rollouts

    @cached_property
    def abandoned(self) -> frozenset[str]:
        return frozenset(name for rollout in self.rollouts.values() for name in rollout.abandoned)

    @cached_property
    def outdated(self) -> dict[str, str]:
        """Why each outdated instance is outdated, in the order of replacement."""

        def order(node: Node) -> tuple[bool, bool, bool, float]:
            rollout = self.rollouts.get(node.spec.tier or "")
            is_held = rollout is not None and (rollout.halt is not None or rollout.canary is not None)
            return node.name not in self.abandoned, is_held, not node.is_spare, node.created_at

        nodes, supply = sorted(self.instances, key=order), self.provisioner.supply
        return {node.name: why for node in nodes if (why := find_difference(node, self.pool.spec, supply, self.now))}

    @cached_property
    def waiting(self) -> list[Job]:
        """The jobs that lack capacity, in the backlog's order."""
        jobs = (entry for entry in self.fleet.backlog(self.pool.name) if isinstance(entry, Job))
        return [job for job in jobs if is_unschedulable(job) or (job.status.queue and not job.status.queue.limit)]

    def score(self, bundles: Iterable[Ref]) -> Score:
        """Rules are counted only in the given bundles, since a move affects no others."""
        price = round(sum(map(price_of, self.instances)), 6)
        waiting = sum(map(needs_gpus, self.waiting))
        positions = sum(len(self._tiers_before(node)) for node in self.instances)
        return Score(
            self.count_broken_rules(bundles), len(self.outdated), waiting, len(self.instances), positions, price
        )

    def count_broken_rules(self, bundles: Iterable[Ref], *, only_stated: bool = False) -> int:
        """Count the `forbid` flags that backups violate, and the entries with `count` that are all on one node.

        `bothInterruptible` counts for primaries too, so that either replica can leave one job at a time.
        `only_stated` leaves out a `sameNode` that the manifest omits.
        """
        broken = 0
        for jobs in map(self.jobs_of, set(bundles)):
            members = defaultdict(list)
            for job in jobs:
                for node in filter(None, map(self.view.node, self.view.nodes_of(owner_of(job.ref)))):
                    if job.spec.role == "backup" or node.interruptible:
                        flags = violations(request_of(job, jobs, self.view, self.now), node)
                        if only_stated and job.spec.forbid.same_node != "forbid":
                            flags = tuple(flag for flag in flags if flag != "sameNode")
                        broken += len(flags) if job.spec.role == "backup" else flags.count(BOTH_INTERRUPTIBLE)
                    if not job.spec.co_locate_with and not job.spec.runs_to_completion:
                        members[job.spec.role, job.spec.entry].append(node.name)
            broken += sum(len(nodes) > 1 and len(set(nodes)) == 1 for nodes in members.values())
        return broken

    def is_reclaimable(self, bundle: Ref) -> bool:
        """Return True if the bundle has a backup, and its status would report `InterruptiblePrimary`."""
        jobs = [job for job in self.jobs_of(bundle) if not job.spec.is_cron]
        if all(job.spec.role == "primary" for job in jobs):
            return False
        durable: dict[str, list[bool]] = {"primary": [], "backup": []}
        for job in jobs:
            for node in filter(None, map(self.view.node, self.view.nodes_of(owner_of(job.ref)))):
                durable[job.spec.role].append(not node.interruptible)
        return lacks_durable_replica(durable["primary"], durable["backup"])

    def jobs_of(self, bundle: Ref) -> Sequence[Job]:
        if bundle not in self._bundles:
            self._bundles[bundle] = self.reader.bundle_jobs(bundle.name, bundle.project)
        return self._bundles[bundle]

    def claims_on(self, node: str) -> Mapping[str, Claim]:
        return {} if (view := self.view.node(node)) is None else view.claims

    def owners_on(self, node: str) -> list[Ref]:
        return sorted({each.owner for each in self.reader.allocations(node=node) if not each.service})

    def cheaper_tiers(self, node: Node, reason: Reason) -> list[str]:
        """Return the tiers onto which `earlierTier`, or its case `return` or `spot`, may empty an instance."""
        if reason == "return":
            return [tier.name for tier in self.pool.spec.tiers if tier.scale_out == "fixed"]
        if reason == "spot":
            return [tier.name for tier in self._tiers_before(node) if tier.launch_mode == "spot" and is_on_demand(node)]
        return [tier.name for tier in self._tiers_before(node)]

    def _tiers_before(self, node: Node) -> Sequence[Tier]:
        tiers = self.pool.spec.tiers
        own = self.pool.spec.tier(node.spec.tier or "")
        return () if own is None else tiers[: tiers.index(own)]

    @cached_property
    def spare_pool(self) -> SparePool | None:
        return self.reader.by_name(SparePool, self.pool.name)

    def reservations_for_spare(self, node: Node) -> list[Tier]:
        """Return the reserved tiers that both the pool and its spare pool prefer to the tier of an unused spare."""
        if not node.is_spare or self.spare_pool is None:
            return []
        listed = takewhile(lambda tier: tier.name != node.spec.tier, self.spare_pool.spec.tiers_in(self.pool.spec))
        return [tier for tier in listed if tier.launch_mode == "reserved" and tier in self._tiers_before(node)]

    def explain_recent_refusal(self, tier: str) -> str | None:
        """Only a launch shows whether a type is in stock, so a tier that has refused one is left alone for a while."""
        refused = (past for past in self.state.history if past.is_refused and past.launch and past.launch.tier == tier)
        last = next(refused, None)
        if last is None or self.now >= (until := (last.since or 0.0) + REST_SECONDS):
            return None
        return f"{last.message}; tier {tier} will be tried again at {moment(until)}"

    def explain_avoided_zone(self, reason: Reason, source: Node, tier: str, zone: str) -> str | None:
        """Return why the planner may not launch in the zone, or None. Unlike a job, it can wait for the zone.

        An outdated instance that is running there may be replaced in place, since the fault may have been its image.
        """
        is_in_place = reason == "outdated" and (tier, zone) == (source.spec.tier, source.status.zone)
        if is_in_place or zone not in self.provisioner.avoided_zones:
            return None
        problem = f"tier {tier} cannot launch an instance: zone {zone} is avoided"
        ends = (each.since + AVOID_SECONDS for each in self.pool.status.avoided_zones if each.zone == zone)
        if (end := next(ends, None)) is None:
            return problem
        return f"{problem} until {moment(end)}; if it is back, run {quoted('reconcile', self.pool.ref)}"

    def describe_unused_reservation(self) -> str | None:
        """Name a reserved tier that has unused instances while a later tier has jobs, or spares that could use it."""
        wanted_by_spares = {tier.name for node in self.instances for tier in self.reservations_for_spare(node)}
        tiers = self.pool.spec.tiers
        nodes = self.view.pool(self.pool.name)
        for index, tier in enumerate(tiers):
            if tier.launch_mode != "reserved" or tier.max_nodes is None:
                continue
            later = {each.name for each in tiers[index + 1 :] if each.scale_out == "elastic"}
            used = sum(node.tier == tier.name for node in nodes if node.in_use or node.unconsumed_spare)
            is_wanted = tier.name in wanted_by_spares or any(node.in_use and node.tier in later for node in nodes)
            if used < tier.max_nodes and is_wanted:
                return f"tier {tier.name} has {counted(tier.max_nodes - used, 'unused reserved instance')}"
        return None

    def drain_terms(self, node: str, pool: Pool | None = None) -> DrainContext:
        return DrainContext(DrainSpec(node=node), False, 0.0, self.nodes.get(node), pool, self.now)

    def check_edge(self, node: str, *, terminates: bool) -> str | None:
        """Return why a drain of the node would cut off the clients of its proxies, or None."""
        services = (self.reader.find(each.owner) for each in self.reader.allocations(node=node) if each.service)
        edge = find_edge(self.reader)
        if edge is None or not any(isinstance(job, Job) and job.spec.proxy for job in services):
            return None
        address = self.reader.by_name(Address, edge.spec.address) if edge.spec.address else None
        if address is None or not address.status.holders:
            return "it is an edge node, and clients may be using its own address" if terminates else None
        if node in address.status.holders:
            return f"it holds {address.ref}, whose open connections would break"
        return None

    def check_source(self, name: str) -> str | None:
        """Return why no job may be moved off the node, or None."""
        node, view = self.nodes.get(name), self.view.node(name)
        if node is not None and node.status.phase == "lost":
            self.undrainable.add(name)
            if any(bookings_on(view)):
                return "it is lost, and holds a reservation"
            return f"it is lost; to terminate it now, run {quoted('delete', node.ref)}"
        if node is not None and node.spec.provider != "agent" and node.status.phase in ("prospective", "booting"):
            return "it has only just been launched"  # a finding may be shown for five minutes
        if node is None or view is None or node.status.phase != "running":
            return "it is not running"
        if view.drain_at is not None:  # the planner's own drain would replace that one
            return f"it will be drained at {moment(view.drain_at)}"
        if blocks := [reason for reason in view.no_schedule if reason not in POOL_CORDONS]:
            self.awaited.update((node.ref,) if name in self.outdated else ())
            problem = f"it is not schedulable ({', '.join(blocks)})"
            if blocks == [DRAINING] and self._has_timed_out_drain(node):
                self.undrainable.add(name)
                return f"{problem}; to leave it to the planner, run {quoted('uncordon', name)}"
            return problem
        rollout = self.rollouts.get(node.spec.tier or "")
        fresh_start = 0.0 if rollout is None else rollout.promoted_at or rollout.since
        own = (past for past in self.state.history if past.node == name and past.phase != "done")
        unfinished = [past for past in own if (past.since or 0.0) > max(fresh_start, self.now - REST_SECONDS)]
        overtaken = [past for past in unfinished if past.is_overtaken and past.reason == "outdated"]
        for past in unfinished:
            is_second_try = overtaken == [past]  # a third could pay for one instance after another
            until = (past.since or 0.0) + (RETRY_SECONDS if past.is_refused or is_second_try else REST_SECONDS)
            if is_second_try and (self.now < until or self._is_booting(past.launch)):
                self.wake_times.add(until)
                self.resting.add(name)
                return f"{past.message}; the replacement will be retried"
            if self.now < until:
                self.wake_times.add(until)
                if past.is_refused:
                    self.undrainable.add(name)
                    return f"{past.message}; the launch will be retried"
                rest = f"its last action did not complete, so it is left alone until {moment(until)}"
                return f"{rest}, unless you run {quoted('drain', name)}"
        return None

    def _is_booting(self, launch: PlannedLaunch | None) -> bool:
        """Once it has joined, the instance of a cancelled action may have capacity for the remaining jobs."""
        node = self.nodes.get(launch.node) if launch else None
        if node is None or node.status.phase != "booting":
            return False
        self.awaited.add(node.ref)
        return True

    def _has_timed_out_drain(self, node: Node) -> bool:
        """An interruption's drain does not count, since an uncordon would withdraw the notice."""
        drain = self.reader.by_name(Drain, node.name)
        return drain is not None and drain.status.phase == "partial" and INTERRUPTION_LABEL not in node.labels

    def _check_job(self, ref: Ref, *, may_restart: bool) -> Job | NoAction:
        """Return the job, or why it must stay. `may_restart` makes it movable unless its spec says otherwise."""
        job = self.reader.find(ref)
        if not isinstance(job, Job):
            return NoAction(f"{ref} holds capacity on it")
        spec, status = job.spec, job.status
        if is_finite_job(job, self.reader):
            return NoAction(f"{ref} runs to completion")
        if not is_movable(job, may_restart=may_restart):
            advice = f"; set `movable: true` if {cost_of_move(job)}" if spec.movable is None else ""
            return NoAction(f"{ref} is not movable{advice}")
        if spec.address and not spec.floating_ip:
            return NoAction(f"{ref} has an Elastic IP")
        if spec.volumes or job.data_node or spec.node or spec.single_use or spec.launch_tier or status.reservation:
            return NoAction(f"{ref} is tied to it by its data, its spec or a reservation")
        ready, bundle = conditions.find(status.conditions, "Ready"), self.reader.find(job.belongs_to)
        if spec.end_date_time is not None and spec.end_date_time < self.now + REST_SECONDS:
            return NoAction(f"{ref} ends at {moment(spec.end_date_time)}")
        if status.move or not spec.active or job.deleting or len(self.view.nodes_of(owner_of(ref))) != 1:
            return NoAction(f"{ref} is moving or stopping")
        if ready is None or ready.reason != "Running" or not is_available(job):
            return NoAction(f"{ref} {ready.message if ready and ready.reason != 'Running' else 'is not ready'}")
        if not isinstance(bundle, Bundle) or bundle.deleting or (bundle.status.rollout.phase != "idle"):
            return NoAction(f"{job.belongs_to} is being updated")
        migrations = self.reader.migrations(job) if status.moves_made else ()
        moved_at = max((each.created_at for each in migrations), default=None)
        if moved_at is not None and self.now < moved_at + REST_SECONDS and status.node not in self.abandoned:
            self.wake_times.add(moved_at + REST_SECONDS)
            self.resting.add(status.node or "")
            return NoAction(f"{ref} was moved recently, and stays until {moment(moved_at + REST_SECONDS)}")
        return job

    def check_jobs(
        self, node: str, refs: Sequence[Ref], *, may_restart: bool = False, quiet_seconds: float = 0
    ) -> list[Job] | NoAction:
        """Return the jobs if all of them may leave the node now, and otherwise the first obstacle."""
        if node in self.abandoned:  # a failing job leaves by itself, which may empty the node
            self.awaited.update(refs)
        if problem := self.check_source(node):
            return NoAction(problem)
        if self.nodes[node].is_spare:
            return NoAction("it is a spare")
        jobs = []
        for ref in refs:
            if isinstance(job := self._check_job(ref, may_restart=may_restart), NoAction):
                self.awaited.update((ref,) if node in self.outdated else ())
                return job
            if quiet_seconds and self.now < (until := (job.status.started_at or 0.0) + quiet_seconds):
                return NoAction(f"it received a job recently, and quietSeconds lasts until {moment(until)}")
            jobs.append(job)
        observed = observe_jobs(refs, (), self.reader)
        obstacles = find_obstacles(observed, self.drain_terms(node))
        self.awaited.update(obstacles)
        self.undrainable.update((node,) if obstacles else ())
        users = [user for each in observed for user in each.budget.protected_users.values() if each.ref in obstacles]
        self.awaited.update(user.ref for user in users)
        self.wake_times.update(job.status.protection.until for job in (*jobs, *users) if job.status.protection)
        return next((NoAction(f"{ref} {obstacle.predicate}") for ref, obstacle in obstacles.items()), jobs)


def price_of(node: Node) -> float:
    """Return what terminating the instance is known to save."""
    return node.spec.price_per_hour or 0.0


def saving_of(terminated: Node | None, launched: LaunchRequest | None) -> float:
    """Return 0 if a price is unknown. An instance in a reservation needs none."""
    saved = 0.0 if terminated is None else terminated.spec.price_per_hour
    added = 0.0 if launched is None else launched.price
    if launched is not None and launched.spec["instance"].get("launchMode") == "reserved":
        added = added or 0.0
    return 0.0 if saved is None or added is None else round(saved - added, 6)


def is_on_demand(node: Node) -> bool:
    """A spot instance is never replaced for its price, since the cheapest types are reclaimed most often."""
    return node.spec.instance is not None and node.spec.instance.launch_mode == "on-demand"


def needs_gpus(job: Job) -> bool:
    return any(ask.kind == GPU for ask in asks_of(job.spec))


def moment(seconds: float) -> str:
    return rfc3339(float(int(seconds)))


def describe_saving(saving: float) -> str:
    """Return a suffix for an action's summary, which is empty if the price does not change."""
    if not saving:
        return ""
    return f", {'saves' if saving > 0 else 'adds'} {format_price(abs(saving))}"
