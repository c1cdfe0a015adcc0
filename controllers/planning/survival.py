"""Checks whether a pool's services would get a node again after the loss of a node or a zone.

A sandbox is too slow to run for every node, so this applies the recovery rules and `schedule` to a copy of the fleet.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Literal, NamedTuple

from rmctl.controllers.fleet.node_loss import Silence
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.job.restart_policy import recent_restarts, restart_limit
from rmctl.controllers.kinds.job.scheduling import seed_of
from rmctl.controllers.messages import counted
from rmctl.controllers.planning.explanation import members_of, request_of
from rmctl.controllers.scheduling.preemption import schedule_preempting
from rmctl.controllers.scheduling.provisioner import Provisioner
from rmctl.controllers.scheduling.schedule import Ask, Granted, Trial, recovery_order
from rmctl.controllers.workloads.disruption import co_located
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.pool import Pool, Survive
from rmctl.resources.model import updated
from rmctl.resources.names import Ref, job_key
from rmctl.resources.reasons import SurvivalReason
from rmctl.resources.records.allocation import UNUSABLE
from rmctl.resources.records.machine import LaunchBackoff
from rmctl.resources.records.messages import abridged
from rmctl.store.capacity.survival import Verdict

NEW_INSTANCE = "a new instance"


class Case(NamedTuple):
    """`name` is the argument of `plan --lose` that plays this loss."""

    name: str
    nodes: tuple[str, ...]
    zone: str = ""

    @property
    def subject(self) -> str:
        return f"zone {self.zone}" if self.zone else self.nodes[0]


class Outcome(NamedTuple):
    """The fate of the services on the lost nodes. `reason` is empty if all that are covered get a node again."""

    case: Case
    targets: Mapping[Ref, str]
    down: int = 0
    uncovered: frozenset[Ref] = frozenset()
    reason: SurvivalReason | Literal[""] = ""
    detail: str = ""

    def describe_failure(self) -> str:
        return f"{counted(self.down, 'job')} would stay down" + (f", because {self.detail}" if self.detail else "")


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
        self._silence = fleet.nodes.silence_of(pool.name, reader.now)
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

    def test(self, case: Case) -> Outcome:
        jobs = list(self._jobs_in_recovery_order(case))
        lost = {job.ref for job in jobs}
        uncovered = {job.ref for job in jobs if not self._is_covered(job, case, lost)}
        services = {job.ref for job in jobs if not job.spec.runs_to_completion and job.spec.schedule is None}
        outcome = Outcome(case, {}, uncovered=frozenset(uncovered & services))
        covered = services - uncovered
        silence = replace(self._silence, names=tuple({*self._silence.names, *case.nodes}))
        if covered and silence.exceeds(self.pool.spec.brake):
            return outcome._replace(
                down=len(covered), reason="Braked", detail=describe_brake(self.pool, silence, case.nodes)
            )
        exhausted = [job for job in jobs if job.ref not in uncovered and self._is_at_restart_limit(job)]
        broken = {(job.project, job.spec.bundle) for job in exhausted if job.spec.requirements.essential}
        recovering = {job.ref for job in jobs if (job.project, job.spec.bundle) not in broken}
        recovering -= uncovered | {job.ref for job in exhausted}
        with Trial(self._view) as trial:
            placed = dict(self._recover(jobs, recovering, case, trial))
        outcome = outcome._replace(targets={ref: node for ref, node in placed.items() if ref in covered})
        if not (down := covered - placed.keys()):
            return outcome
        if limited := next((job for job in exhausted if job.ref in down), None):
            detail = f"{limited.ref} has used up its restarts for this hour"
            return outcome._replace(down=len(down), reason="RestartLimit", detail=detail)
        return outcome._replace(down=len(down), reason="NoRoom")

    def _jobs_in_recovery_order(self, case: Case) -> Iterator[Job]:
        """A job that has crashed before comes last, because it waits for its backoff."""
        allocations = [each for node in case.nodes for each in self._reader.allocations(node=node) if not each.service]
        owners = (each.owner for each in allocations if each.owner.kind == "job")
        names = {(key.bundle, owner.project) for owner in owners if (key := job_key(owner.name))}
        self._bundles = {name: self._reader.bundle_jobs(*name) for name in names}
        found = {
            job.ref: job for jobs in self._bundles.values() for job in jobs if job.spec.active and not job.deleting
        }
        order = recovery_order(allocations, {ref: job.spec for ref, job in found.items()})
        jobs = sorted((found[ref] for ref in order if ref in found), key=lambda job: job.status.consecutive_failures)
        return (job for job in jobs if job.status.node in case.nodes or job.spec.tasks is not None)

    def _is_covered(self, job: Job, case: Case, lost: Collection[Ref]) -> bool:
        """Return False if the job's spec rules out its recovery, or the spec of a job that it cannot run without."""
        siblings = [other for other in self._bundle_of(job) if other.ref in lost]
        if any(
            other.spec.requirements.essential and other.spec.schedule is None and self._never_restarts(other)
            for other in siblings
        ):
            return False
        return not self._never_restarts(job) and not any(
            other.spec.on_disconnect == "hold" or (other.spec.node or other.data_node) in case.nodes
            for other in (job, *co_located(job, siblings))
        )

    def _never_restarts(self, job: Job) -> bool:
        return job.spec.on_disconnect != "hold" and not restart_limit(job.spec, self.pool)

    def _is_at_restart_limit(self, job: Job) -> bool:
        return len(recent_restarts(job.status, self._reader.now)) >= (restart_limit(job.spec, self.pool) or 0)

    def _recover(
        self, jobs: Sequence[Job], recovering: Collection[Ref], case: Case, trial: Trial
    ) -> Iterator[tuple[Ref, str]]:
        """Yield the jobs that get a node, each with that node. The members of a gang are placed together.

        Until a job gives up its claim on a lost node, that claim draws the rest of its replica to the node's zone.
        """
        view, provisioner = self._view, self._provisioner_without(case)
        for node in filter(None, map(view.node, case.nodes)):
            view.put_node(replace(node, no_schedule=UNUSABLE[:1]))  # it still counts towards its tier's `maxNodes`
            trial.callback(view.put_node, node)
        groups = list(self._groups(jobs))
        waiting: list[list[Job]] = []
        for members in groups:
            result, first = None, members[0]
            if any(job.ref in recovering for job in members):
                with view.without(self._claims_to_leave([*members, *co_located(first, self._bundle_of(first))], case)):
                    requests = (request_of(job, self._bundle_of(job), view, self._reader.now) for job in members)
                    asks = [Ask(request, f"recovered/{request.owner}") for request in requests]
                    seed = seed_of(first.ref, first.status.next_attempt)
                    turn = self._fleet.backlog(self.pool.name).turn(first, self._reader.now)
                    result = schedule_preempting(trial, asks, self._limited(provisioner, first, case), turn, seed=seed)
            if isinstance(result, Granted) or not self._waits_for_its_node(first):
                trial.enter_context(view.without(self._claims_to_leave(members, case)))
            if not isinstance(result, Granted):
                waiting.append(members)
                continue
            if any(assignment.machine for assignment in result.assignments):
                groups += waiting  # a job that may not launch an instance can still share one
                waiting.clear()
            for job, (_, _, placed, _) in zip(members, result.assignments, strict=True):
                yield job.ref, NEW_INSTANCE if placed.node in trial.launched else placed.node

    def _claims_to_leave(self, jobs: Sequence[Job], case: Case) -> list[str]:
        """A gang is placed again as a whole. The claim of a job without siblings affects no placement."""
        related = (job for job in jobs if len(self._bundle_of(job)) > 1)
        held = ((job, allocation) for job in related for allocation in self._reader.allocations(uid=job.uid))
        return [allocation.id for job, allocation in held if job.spec.gang_size or allocation.node in case.nodes]

    def _waits_for_its_node(self, job: Job) -> bool:
        """Return True if the job keeps its claim on a lost node for as long as it gets no other node."""
        is_plain = job.spec.gang_size is None and job.spec.tasks is None and job.spec.schedule is None
        may_return = job.spec.on_disconnect == "replace" and is_plain and not self._is_at_restart_limit(job)
        return may_return or job.spec.on_disconnect == "hold"

    def _bundle_of(self, job: Job) -> Sequence[Job]:
        return self._bundles[job.spec.bundle, job.project]

    def _groups(self, jobs: Sequence[Job]) -> Iterable[list[Job]]:
        groups: dict[object, list[Job]] = {}
        for job in jobs:
            if job.spec.gang_size is None:
                groups[job.uid] = [job]
            elif (key := (job.project, job.spec.bundle, job.spec.entry)) not in groups:
                groups[key] = members_of(job, self._bundle_of(job))
        return groups.values()

    def _provisioner_without(self, case: Case) -> Provisioner:
        """A lost zone refuses launches. A lost instance still counts towards the pool's spending limit."""
        supply, pool = self._provisioner.supply, self.pool
        refused = [
            LaunchBackoff(pool.name, tier.name, "", place, math.inf)
            for tier in pool.spec.tiers
            for place in (tier.launch_locations if case.zone else ())
            if supply.zone_of(tier, place) == case.zone
        ]
        supply = replace(supply, launch_backoffs=(*supply.launch_backoffs, *refused))
        return replace(self._provisioner, supply=supply) if refused else self._provisioner

    def _limited(self, provisioner: Provisioner, job: Job, case: Case) -> Provisioner:
        """Apply the job's launch limits. An instance that was launched for it counts as used up once it is lost."""
        if not self.promise.launch or not job.status.launches:
            return provisioner
        now = self._reader.now
        launches = (updated(each, used_up_at=now) if each.node in case.nodes else each for each in job.status.launches)
        return provisioner.for_job(job, updated(job.status, launches=tuple(launches)), now)

    def verdict(self, outcomes: Sequence[Outcome], before: Verdict | None, revision: int) -> Verdict:
        """Sum up the outcomes of all cases, or of some that include a failure."""
        uncovered = len({ref for outcome in outcomes for ref in outcome.uncovered})
        note = f"; {counted(uncovered, 'job')} {'is' if uncovered == 1 else 'are'} not covered" if uncovered else ""
        if failed := _failures(outcomes):
            known, message = before.failing if before else {}, describe_failures(failed, note)
            since = {each.case.name: known.get(each.case.name, revision) for each in failed}
            assert failed[0].reason
            return Verdict(promise=self.promise, holds=False, reason=failed[0].reason, message=message, failing=since)
        zoneless = [node.name for node in self.nodes if self.promise.zones and not node.zone]
        if zoneless:
            message = (
                f"cannot tell whether it would survive losing a zone: {zoneless[0]} has none; set the node's `zone`"
            )
            return Verdict(promise=self.promise, reason="ZoneUnknown", message=message + note)
        losses = " or ".join(["node"] * self.promise.nodes + ["zone"] * self.promise.zones)
        return Verdict(
            promise=self.promise, holds=True, reason="HasCapacity", message=f"would survive losing any {losses}{note}"
        )


def _failures(outcomes: Sequence[Outcome]) -> list[Outcome]:
    """Return the outcomes that break the promise, worst first."""
    return sorted((each for each in outcomes if each.reason), key=lambda each: (-each.down, each.case.name))


def describe_failures(failed: Sequence[Outcome], note: str = "") -> str:
    first = failed[0].case
    others = {
        "zone": sum(bool(each.case.zone) for each in failed[1:]),
        "node": sum(not each.case.zone for each in failed[1:]),
    }
    kind = "zone" if first.zone else "node"
    groups = [counted(number, f"other {noun}" if noun == kind else noun) for noun, number in others.items() if number]
    more = f"any one of {' and '.join(groups)}" if len(groups) > 1 else "".join(groups)
    losing = f"would not survive losing {first.subject}" + (f" (or {more})" if more else "")
    return f"{losing}: {failed[0].describe_failure()}{note}. See `rmctl plan --lose {first.name}`"


def describe_brake(pool: Pool, silence: Silence, assumed: Collection[str]) -> str:
    """`assumed` names the silent nodes whose loss is only hypothetical."""
    held = f"the brake stops recovery while {len(silence.names)} of {silence.nodes} nodes are silent"
    if actual := sorted(set(silence.names).difference(assumed)):
        return f"{held}, including {abridged(actual, 3)} (if a node will not return, run `rmctl node lost NODE`)"
    enough = math.ceil(round(10 * len(silence.names) / silence.nodes, 6)) / 10
    return held + (f" (`brake.lostFraction: {enough:g}` in pool {pool.name} would allow it)" if enough < 1 else "")


def find_new_failures(
    reader: FleetReader, fleet: Fleet, has_time: Callable[[], bool], since: float = math.inf
) -> Iterator[str]:
    """Yield a warning for each pool with a failing case that had not been found before the revision `since`."""
    for name in fleet.promised_pools():
        if (pool := reader.by_name(Pool, name)) is None or pool.spec.survive is None:
            continue
        check, stored = SurvivalCheck(reader, fleet, pool), reader.survival(pool)
        known = {case for case, revision in (stored.failing.items() if stored else ()) if revision < since}
        cases = [case for case in check.cases() if case.name not in known]
        outcomes = [check.test(case) for case in cases if has_time()]
        if failed := _failures(outcomes):
            yield f"{pool.ref} {describe_failures(failed)}"
        elif len(outcomes) < len(cases) and since == math.inf:
            yield f"{pool.ref}: only {len(outcomes)} of {len(cases)} losses were checked against `survive`"
