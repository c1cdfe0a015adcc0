"""The quick check of whether a pool's services would start again after the loss of a node or a zone.

A sandbox is too slow to run for every node, so this places the lost jobs one by one on a copy of the fleet. That is
exact only for plain recoveries. Do not teach it another rule of the job controller: leave the case to a preview.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Literal, NamedTuple

from rmctl.controllers.cloud.failed_launches import launch_problems
from rmctl.controllers.cloud.launch_limits import describe_refusal, image_refusals
from rmctl.controllers.fleet.node_loss import Silence, has_machine_ended
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.job.core.kept_spec import as_restarted
from rmctl.controllers.kinds.job.core.restart_policy import recent_restarts, restart_limit
from rmctl.controllers.kinds.job.place.scheduling import seed_of
from rmctl.controllers.planning.explanation import request_of
from rmctl.controllers.planning.image_sources import ImageSources
from rmctl.controllers.scheduling.preemption import schedule_preempting
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.schedule import Ask, Granted, Trial, recovery_order
from rmctl.controllers.workloads.awaited_steps import is_finite_job, read_awaited
from rmctl.controllers.workloads.disruption.policy import co_located
from rmctl.controllers.workloads.start_needs import find_missing_secret
from rmctl.resources.durations import HOUR
from rmctl.resources.job_classes import breaks_bundle
from rmctl.resources.kinds import edge
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node_service import job_name_on
from rmctl.resources.kinds.pool import Pool, Survive
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, job_key
from rmctl.resources.reasons import SurvivalReason
from rmctl.resources.records.allocation import UNUSABLE, Allocation
from rmctl.resources.records.loss_terms import describe_launch_doubt
from rmctl.resources.records.machine import LaunchBackoff
from rmctl.resources.records.messages import abridged

Failure = SurvivalReason | Literal[""]
NEW_INSTANCE = "a new instance"
NO_RESTARTS_LEFT = "it has used up its restarts for this hour"


class Case(NamedTuple):
    """`name` is the argument of `plan --lose` that plays this loss."""

    name: str
    nodes: tuple[str, ...]
    zone: str = ""

    @property
    def subject(self) -> str:
        return f"zone {self.zone}" if self.zone else self.nodes[0]


class SurvivalOutcome(NamedTuple):
    """The fate of the jobs on the lost nodes. `reason` is empty if all that are covered would start again."""

    case: Case
    targets: Mapping[Ref, str]
    stranded: Mapping[Ref, str]
    """The covered jobs that would stay down, each with its obstacle, unless it merely fits nowhere."""
    uncovered: frozenset[Ref]
    """The other jobs that would stay down."""
    reason: Failure
    has_edge: bool
    doubt: str = ""
    """Why a launch that the recovery needs may fail."""
    needs_preview: bool = False
    """Whether the recovery is not plain, so that this outcome is only an estimate."""

    @property
    def down(self) -> int:
        return len(self.stranded)

    @property
    def is_harmless(self) -> bool:
        return not (self.stranded or self.uncovered or self.has_edge or self.needs_preview)


class SurvivalCheck:
    """Tests losses in one pool. `fleet` must be a copy, and each test leaves it as it was.

    `jobs_from` is a faster reader, in which the nodes to be tested have the same jobs.
    """

    def __init__(self, reader: FleetReader, fleet: Fleet, pool: Pool, jobs_from: FleetReader | None = None) -> None:
        self._reader, self._fleet, self._view, self.pool = jobs_from or reader, fleet, fleet.view, pool
        self.promise = pool.spec.survive or Survive(nodes=1)
        closed = {tier.name: "survive.launch is false" for tier in pool.spec.tiers if not self.promise.launch}
        self._provisioner = replace(reader.provisioner(pool), closed=closed)
        self._bundles: dict[tuple[str, str], Sequence[Job]] = {}
        """The jobs of the bundles in the current case."""
        self._images = ImageSources(self._reader, fleet)
        self._now, self._launch_problems = reader.now, launch_problems(pool)
        names = (node.name for node in fleet.nodes.list_all(pool.name) if node.status.phase == "running")
        self.nodes = [node for name in names if (node := self._view.node(name)) is not None]

    def cases(self) -> list[Case]:
        """Return the promised losses: the zones, and then the nodes, fullest first."""
        zones = defaultdict(list)
        for node in self.nodes if self.promise.zones else ():
            zones[node.zone].append(node.name)
        cases = [Case(f"zone={zone}", tuple(names), zone) for zone, names in sorted(zones.items()) if zone]
        return cases + self.node_cases() if self.promise.nodes else cases

    def node_cases(self) -> list[Case]:
        fullest = sorted(
            self.nodes, key=lambda node: -sum(claim.amounts.capacity_milli for claim in node.claims.values())
        )
        return [Case(f"node/{node.name}", (node.name,)) for node in fullest]

    def test(self, case: Case) -> SurvivalOutcome:
        allocations = [each for node in case.nodes for each in self._reader.allocations(node=node)]
        has_edge = any(each.owner.name == job_name_on(edge.SERVICE, each.node) for each in allocations if each.service)
        jobs = list(self._jobs_in_recovery_order(case, [each for each in allocations if not each.service]))
        lost = {job.ref for job in jobs}
        recoverable = [job for job in jobs if self._may_recover(job, case, lost)]
        covered = {job.ref for job in recoverable if _must_survive(job, self._reader)}
        others = frozenset(job.ref for job in jobs if job.ref not in covered and job.spec.schedule is None)
        silence = self._fleet.nodes.silence_of(self.pool.name, self._now, case.nodes)
        if covered and silence.exceeds(self.pool.spec.brake):
            braked = dict.fromkeys(covered, describe_brake(self.pool, silence, case.nodes))
            return SurvivalOutcome(case, {}, braked, others, "Braked", has_edge, needs_preview=True)
        obstacles = {job.ref: text for job in recoverable if (text := self._find_obstacle(job))}
        with Trial(self._view) as trial:
            placed = dict(self._recover([job for job in recoverable if job.ref not in obstacles], case, trial))
            doubt = self._find_doubt(trial, placed.values()) or ""
        for job in recoverable:
            if job.ref not in placed and (refusals := image_refusals(job.status, self._now)):
                obstacles.setdefault(job.ref, describe_refusal(job, refusals[0]))
        targets = {ref: node for ref, node in placed.items() if ref in covered}
        stranded = {ref: obstacles.get(ref, "") for ref in covered - placed.keys()}
        is_plain = (
            not obstacles and self._is_plain_loss(case, trial) and all(self._is_plain(job, placed) for job in jobs)
        )
        may_lose_image = any(self._images.may_lose(job, case.nodes, has_edge=has_edge) for job in recoverable)
        needs_preview = bool(covered) and (may_lose_image or not is_plain)
        return SurvivalOutcome(
            case, targets, stranded, others.difference(placed), _failure_of(stranded), has_edge, doubt, needs_preview
        )

    def covers(self, job: Job, node: str) -> bool:
        """Return True if the promise applies to a job whose node has already failed."""
        if (
            job.deleting
            or job.status.cancellation is not None
            or not (job.spec.active and _must_survive(job, self._reader))
        ):
            return False
        self._bundles = {(job.spec.bundle, job.project): self._reader.bundle_jobs(job.spec.bundle, job.project)}
        lost = {other.ref for other in self._bundle_of(job) if node in _recent_nodes(other)}
        return self._may_recover(job, Case(f"node/{node}", (node,)), lost)

    def _is_plain_loss(self, case: Case, trial: Trial) -> bool:
        if case.zone and any(tier.scale_out == "elastic" for tier in self.pool.spec.tiers):
            return False  # the launches that the zone refuses reorder the jobs
        if trial.launched and self._fleet.backlog(self.pool.name).job_count:
            return False  # a waiting job may take the new instance first
        return not trial.has_preempted

    def _is_plain(self, job: Job, placed: Collection[Ref]) -> bool:
        """A plain job is rescheduled by itself, or stays down without affecting another."""
        spec = job.spec
        if spec.gang_size or spec.tasks or spec.reservation:
            return False
        if spec.preemptible and self.pool.spec.queue is not None:
            return False
        if job.ref in placed:
            return True
        has_launch_limit = job.status.launches or job.status.refusals
        leaves_siblings = len(self._bundle_of(job)) > 1 and (spec.on_disconnect == "stop" or self._never_restarts(job))
        return not (has_launch_limit or leaves_siblings)

    def _find_obstacle(self, job: Job) -> str | None:
        if job.spec.placing_stopped:
            return f"{job.belongs_to} is broken"
        if len(recent_restarts(job.status, self._now)) >= (restart_limit(job.spec, self.pool) or 0):
            return NO_RESTARTS_LEFT
        if _awaits_other_job(job):
            return "it is waiting for another job"
        return find_missing_secret(job, self._reader.has_secret)

    def _find_doubt(self, trial: Trial, targets: Iterable[str]) -> str | None:
        """An instance that is still booting is as doubtful as one that has yet to be launched."""
        nodes = filter(None, map(self._view.node, (*trial.launched, *targets)))
        tiers = {node.tier for node in nodes if not node.booted}
        for tier, problem in self._launch_problems.items():
            if tier in tiers:
                return describe_launch_doubt(tier, problem)
        return None

    def _jobs_in_recovery_order(self, case: Case, allocations: Sequence[Allocation]) -> Iterator[Job]:
        """Last come the jobs that wait for their backoff."""
        owners = (each.owner for each in allocations if each.owner.kind == "job")
        names = {(key.bundle, owner.project) for owner in owners if (key := job_key(owner.name))}
        self._bundles = {
            name: [as_restarted(job, self._reader) for job in self._reader.bundle_jobs(*name)] for name in names
        }
        found = {
            job.ref: job for jobs in self._bundles.values() for job in jobs if job.spec.active and not job.deleting
        }
        order = recovery_order(allocations, {ref: job.spec for ref, job in found.items()})
        jobs = sorted((found[ref] for ref in order if ref in found), key=lambda job: job.status.consecutive_failures)
        return (job for job in jobs if job.status.node in case.nodes or job.spec.tasks is not None)

    def _may_recover(self, job: Job, case: Case, lost: Collection[Ref]) -> bool:
        """Return False if the job's spec rules out its recovery, or the spec of a job that it cannot run without."""
        siblings = [other for other in self._bundle_of(job) if other.ref in lost]
        awaited = read_awaited(job, self._reader)
        essential = (other for other in siblings if breaks_bundle(other.spec, awaited) and other.spec.schedule is None)
        if any(map(self._never_restarts, essential)):
            return False
        return not self._never_restarts(job) and not any(
            other.spec.on_disconnect == "hold" or (other.spec.node or other.awaited_data_node) in case.nodes
            for other in (job, *co_located(job, siblings))
        )

    def _never_restarts(self, job: Job) -> bool:
        return job.spec.on_disconnect != "hold" and not restart_limit(job.spec, self.pool)

    def _recover(self, jobs: Sequence[Job], case: Case, trial: Trial) -> Iterator[tuple[Ref, str]]:
        """Yield the jobs that get a node, each with that node.

        Until a job gives up its claim on a lost node, that claim draws the rest of its replica to the node's zone.
        """
        view, provisioner = self._view, self._provisioner_without(case)
        for node in filter(None, map(view.node, case.nodes)):
            view.put_node(replace(node, no_schedule=UNUSABLE[:1]))  # it still counts towards its tier's `maxNodes`
            trial.callback(view.put_node, node)
        for job in jobs:
            bundle = self._bundle_of(job)
            with view.without(self._claims_to_leave([job, *co_located(job, bundle)], case)):
                ask = Ask(request_of(job, bundle, view, self._now), f"recovered/{job.uid}")
                seed = seed_of(job.ref, job.status.next_attempt)
                turn = self._fleet.backlog(self.pool.name).turn(job, self._now)
                result = schedule_preempting(trial, [ask], self._limited(provisioner, job, case), turn, seed=seed)
            if isinstance(result, Granted):
                trial.enter_context(view.without(self._claims_to_leave([job], case)))
                ((_, _, placed, _),) = result.assignments
                yield job.ref, NEW_INSTANCE if placed.node in trial.launched else placed.node

    def _claims_to_leave(self, jobs: Sequence[Job], case: Case) -> list[str]:
        """The claim of a job without siblings affects no placement."""
        related = (job for job in jobs if len(self._bundle_of(job)) > 1)
        return [each.id for job in related for each in self._reader.allocations(uid=job.uid) if each.node in case.nodes]

    def _bundle_of(self, job: Job) -> Sequence[Job]:
        return self._bundles[job.spec.bundle, job.project]

    def _provisioner_without(self, case: Case) -> Provisioner:
        """A lost zone refuses launches. A lost instance still counts towards the pool's spending limit."""
        supply, pool = self._provisioner.supply, self.pool
        refused = [
            LaunchBackoff(pool.name, tier.name, "", place, self._now + HOUR)
            for tier in pool.spec.tiers
            for place in (tier.launch_locations if case.zone else ())
            if supply.zone_of(tier, place) == case.zone
        ]
        supply = replace(supply, launch_backoffs=(*supply.launch_backoffs, *refused))
        return replace(self._provisioner, supply=supply) if refused else self._provisioner

    def _limited(self, provisioner: Provisioner, job: Job, case: Case) -> Provisioner:
        """Apply the job's launch limits. A lost instance that was launched for it counts until it is terminated."""
        if not job.status.launches and not job.status.refusals:
            return provisioner
        now = self._reader.now
        launches = (
            updated(each, used_up_at=now, lost=True) if each.node in case.nodes else each
            for each in job.status.launches
            if not (each.lost and has_machine_ended(self._fleet.nodes.by_name.get(each.node)))
        )
        limited = provisioner.for_job(job, updated(job.status, launches=tuple(launches)), now)
        return limited if self.promise.launch else replace(limited, closed=provisioner.closed)


def _failure_of(stranded: Mapping[Ref, str]) -> Failure:
    if not stranded:
        return ""
    if NO_RESTARTS_LEFT in stranded.values():
        return "RestartLimit"
    return "CannotStart" if all(stranded.values()) else "NoRoom"


def _must_survive(job: Job, reader: FleetReader) -> bool:
    """A job that has been waiting for another job since before the loss is not a running service."""
    return not (is_finite_job(job, reader) or job.spec.node_service or _awaits_other_job(job))


def _awaits_other_job(job: Job) -> bool:
    """A known address stays known, and a met dependency stays met, so no loss makes a job wait for either."""
    is_gated = bool(job.spec.after) and not job.status.dependencies_met and job.status.started_at is None
    return is_gated or not all(job.spec.peers.values())


def _recent_nodes(job: Job) -> tuple[str | None, ...]:
    return job.status.node, None if job.status.last_exit is None else job.status.last_exit.node


def describe_brake(pool: Pool, silence: Silence, assumed: Collection[str]) -> str:
    """`assumed` names the silent nodes whose loss is only hypothetical."""
    held = f"the brake stops recovery while {len(silence.names)} of {silence.nodes} nodes are silent"
    if actual := sorted(set(silence.names).difference(assumed)):
        return f"{held}, including {abridged(actual, 3)} (if a node will not return, run `rmctl node lost NODE`)"
    enough = math.ceil(round(10 * len(silence.names) / silence.nodes, 6)) / 10
    return held + (f" (`brake.lostFraction: {enough:g}` in pool {pool.name} would allow it)" if enough < 1 else "")
