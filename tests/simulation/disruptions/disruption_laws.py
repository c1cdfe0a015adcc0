"""Invariants of voluntary disruptions: permits, group budgets and run-to-completion jobs.

The checks restate the rules instead of calling `may_disrupt`, and they do not trust a permit's own `exempt` flag.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.canonical_json import Document, digest_of
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job, Permit
from rmctl.resources.kinds.migration import JOB_UID_LABEL, Migration
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.resource import ManagedResource
from rmctl.store import effects, nodes, resources
from rmctl.store.db.transaction import Tx
from tests.simulation.health.readiness_laws import ready_instance
from tests.simulation.jobs.finite_work import is_awaited_step
from tests.simulation.lab.lab_api import CALLERS
from tests.simulation.model.machine import CONFIG_FILE, lacks_image_or_secret
from tests.simulation.promises import RanTwice, WrongStop
from tests.simulation.rollouts import surplus_laws
from tests.simulation.traffic.verdict_features import FAILS_REQUESTS

if TYPE_CHECKING:
    from tests.simulation.world import World

ROUNDING_SECONDS = 0.002
LASTING_DEFERRALS = frozenset(
    {"LastReady", "NoFit", "FilesRefused", "ReplacementFailed", "WaitingForJob", "DependencyFailed"}
)


def same_group(job: Job, other: Job) -> bool:
    return job.owner == other.owner and (job.spec.node_service or job.spec.entry == other.spec.entry)


class DisruptionLaws:
    """The watcher reports each commit's writes in order, followed by the commands that the commit recorded."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._owner_restarts: set[tuple[str, float | None]] = set()
        self._forced_jobs: set[str] = set()
        """Jobs, by uid, for which `migrate --force` was requested."""
        self._permitted: set[str] = set()
        """Instances that held a permit at any point in the current commit."""
        self._unprotected: set[str] = set()
        """Ready instances that may not be stopped or reloaded without a permit."""
        self._left_service: list[tuple[Job, str]] = []
        self._file_digests: dict[str, dict[str, Document]] = {}
        """Maps each instance to its file digests at startup and after each reload, by effect key."""
        self._finishing: set[str] = set()
        """Instances of run-to-completion jobs that the server knows to be running."""
        self._overridden: set[str] = set()
        self._once_active: set[str | None] = set()
        """Instances that have existed while their replica was active."""
        self._runs: dict[tuple[object, ...], str] = {}

    def written(self, resource: ManagedResource[Any, Any]) -> None:
        match resource:
            case Bundle() | NodeService():
                self._owner_restarts.add((resource.uid, resource.spec.restarted_at))
            case Migration() if resource.spec.force:
                self._forced_jobs.add(resource.labels.get(JOB_UID_LABEL, ""))
            case _:
                pass

    def job_written(self, before: Job | None, job: Job) -> None:
        held, permit = None if before is None else before.status.disruption, job.status.disruption
        is_moved = held is None and permit is not None and permit.cause == "move"
        if is_moved and is_awaited_step(self._world, job) and not (self.is_forced(job) or self._is_overridden(job)):
            self._world.fail(WrongStop(f"{job.ref} is awaited as completed, but is moved before it has finished"))
        if job.spec.replica is not None and not job.spec.is_standby:
            self._once_active.add(job.status.instance_id)
        self._permitted.update(p.instance for p in (held, permit) if p is not None)
        if before is not None and permit is not None and (held is None or held.instance != permit.instance):
            self._world.counts[f"permits for {permit.cause}"] += 1
            self._check_budget(before, job, permit)
        deferred, earlier = job.status.deferred, None if before is None else before.status.deferred
        if deferred and (earlier is None or (earlier.cause, earlier.reason) != (deferred.cause, deferred.reason)):
            self._world.counts[f"{deferred.cause} deferred by {deferred.reason}"] += 1
        was, now = ready_instance(before), ready_instance(job)
        if was is not None and was != now:
            self._left_service.append((job, was))
        if now is not None:
            self._unprotected.add(now)
        if before is not None and job.deleting and not before.deleting:
            surplus_laws.check_deletion(self._world, job)
        self._follow_run(before, job)

    # Permits

    def _check_budget(self, before: Job, job: Job, permit: Permit) -> None:
        """Unless exempt, a new permit must not exceed `maxUnavailable` or disrupt the last ready job."""
        owner = self._world.watcher.owners.get(job.owner or "")
        if owner is None:
            return
        node = self._node_of(permit.instance) or before.status.node
        if self._ignores_budget(before, permit, owner) or self._world.watcher.drains.evicts(before, node):
            return
        is_moving = permit.cause == "move" or self._world.data_laws.follows_a_move(job)
        co_located = job.spec.co_locate_with if is_moving else ()
        siblings = [
            other
            for other in self._world.watcher.jobs.values()
            if other.owner == job.owner and other.uid != job.uid
            if other.spec.role != job.spec.role or other.spec.job_name not in co_located
        ]
        holders = [other for other in siblings if other.status.disruption is not None]
        if job.spec.node_service:  # a node that the service is leaving does not need it any more
            holders = [other for other in holders if not other.deleting]
        prefix = f"{job.ref} takes a permit for {permit.cause}"
        if other_replica := [other.name for other in holders if other.spec.role != job.spec.role]:
            self._world.fail(WrongStop(f"{prefix} while {other_replica} of the other replica hold one"))
        in_group = [other.name for other in holders if same_group(job, other)]
        if len(in_group) >= owner.spec.update.max_unavailable:
            text = f"{prefix} while {in_group} hold one, with maxUnavailable {len(in_group)} or less"
            self._world.fail(WrongStop(text))
        peers = [other for other in siblings if same_group(job, other) and _is_peer(other, permit)]
        covered = any(ready_instance(peer) and peer.status.disruption is None for peer in peers)
        is_serving = self._world.readiness.is_serving(before)
        if peers and not covered and is_serving and not self._may_take_last(job, permit, node):
            text = f"{prefix}, but none of {[peer.name for peer in peers]} is ready and undisrupted"
            self._world.fail(WrongStop(text))

    def is_urgent(self, job: Job, permit: Permit, owner: Bundle) -> bool:
        """Whether the disruption is exempt from the budget, or forced."""
        node, drains = self._node_of(permit.instance) or job.status.node, self._world.watcher.drains
        is_forced = drains.forced_share_elapsed(node) >= 0 or (permit.cause == "move" and job.uid in self._forced_jobs)
        return is_forced or drains.evicts(job, node) or self._ignores_budget(job, permit, owner)

    def _ignores_budget(self, job: Job, permit: Permit, owner: Bundle | NodeService) -> bool:
        all_at_once = isinstance(owner, Bundle) and owner.spec.update.strategy == "allAtOnce"
        drains = self._world.watcher.drains
        return (
            self._is_overridden(job)
            or self.is_demoted(job, permit.instance)
            or job.spec.scaled_to_zero
            or (all_at_once and permit.cause != "move")
            or (not job.spec.active and drains.was_drained(job.status.node))
            or drains.forced_share_elapsed(job.status.node) >= 2 / 3 - ROUNDING_SECONDS
        )

    def is_demoted(self, job: Job, instance: str) -> bool:
        """Whether `onDemotion: restart` stops the instance immediately."""
        return job.spec.on_demotion == "restart" and job.spec.is_standby and instance in self._once_active

    def is_forced(self, job: Job) -> bool:
        """Whether `migrate --force`, a forced drain or an interruption applies."""
        return job.uid in self._forced_jobs or self._world.watcher.drains.forced_share_elapsed(job.status.node) >= 0

    def _is_overridden(self, job: Job) -> bool:
        return self.waives_every_rule(job) or self._is_victim(job)

    def waives_every_rule(self, job: Job) -> bool:
        """Whether a deletion, end, `stop --now`, `restart JOB`, `overlap: replace`, request or eviction applies."""
        spec, status = job.spec, job.status
        own_restart = spec.restarted_at is not None and (job.owner, spec.restarted_at) not in self._owner_restarts
        return (
            job.deleting
            or spec.is_over(self._world.scheduler.now + ROUNDING_SECONDS)
            or (own_restart and spec.restarted_at != status.restarted_at)
            or (spec.schedule is not None and spec.schedule.overlap == "replace")
            or (spec.runs_to_completion and job.uid in self._forced_jobs)
            or (status.reservation is not None and not self._world.groups)
            or self.has_lost_reservation(status.instance_id or "")
            or status.cancellation is not None
            or any(request.action == "requeue" for request in status.requests)
            or self._world.data_laws.is_data_replaced(job)
            or self._follows_gang(job)
            or self._world.watcher.drains.evicts(job, status.node)
        )

    def _is_victim(self, job: Job) -> bool:
        """PreemptionLaws checks the choice."""
        queues = (other.status.queue for other in self._world.watcher.jobs.values() if job.spec.preemptible)
        is_chosen = any(job.status.instance_id in (q.nomination.victims or ()) for q in queues if q and q.nomination)
        return is_chosen or self.must_give_way(job, job.status.instance_id or "")

    def must_give_way(self, job: Job, instance: str) -> bool:
        """Whether a preemptible job has borrowed from a reservation, or is a service on a draining node."""
        claim = self._world.watcher.allocations.get(instance)
        if claim is None or not job.spec.preemptible:
            return False
        is_drained = any(drain.spec.node == claim.node for drain in self._world.watcher.drains.list_active())
        return claim.tenure == "borrowed" or (is_drained and not job.spec.runs_to_completion)

    def has_lost_reservation(self, instance: str) -> bool:
        claim = self._world.watcher.allocations.get(instance)
        return claim is not None and claim.must_vacate(self._world.scheduler.now + ROUNDING_SECONDS)

    def _follows_gang(self, job: Job) -> bool:
        """Whether another member has left the job's attempt, or is gone."""
        if job.status.gang is None:
            return False
        members = [
            other for other in self._world.watcher.jobs.values() if same_group(job, other) and not other.deleting
        ]
        has_left = any(other.status.attempt > job.status.attempt for other in members if other.uid != job.uid)
        return has_left or sum(other.status.gang is not None for other in members) < job.status.gang.size

    def _may_take_last(self, job: Job, permit: Permit, node: str | None) -> bool:
        move = job.status.move
        return (
            job.spec.node_service
            or permit.cause == "addresses"
            or (permit.cause == "update" and self._fails_requests(permit.instance))
            or self._world.data_laws.may_stop_last(job)
            or (move is not None and move.strategy != "stopThenStart")
            or (permit.cause == "move" and job.uid in self._forced_jobs)
            or self._world.watcher.drains.forced_share_elapsed(node) >= 0
        )

    def _fails_requests(self, instance: str) -> bool:
        starts = (process.command for process in self._world.processes() if process.command.instance == instance)
        return any(FAILS_REQUESTS in start.spec.parameters for start in starts)

    def _node_of(self, instance: str) -> str | None:
        """Use the ledger, because `status.node` may name a move's target, or be unset while the job is pending."""
        claims = self._world.watcher.allocations.values()
        return next((claim.node for claim in claims if claim.instance == instance), None)

    # Commands

    def committed(self, tx: Tx, commands: list[EffectRecord]) -> None:
        """Stopping a ready instance, or reloading it in a rollout, requires a permit."""
        for job, instance in self._left_service:
            replaced = ready_instance(job) is not None
            if replaced or instance in self._permitted or not self._is_reported_ready(tx, job.uid, instance):
                self._unprotected.discard(instance)
        for command in commands:
            instance = command.request.get("instance", "")
            if command.kind == "StopJob":
                self._check_permit(tx, command, instance)
                self._check_left_to_finish(tx, command, instance)
            elif command.kind in ("StartJob", "PrepareJob"):
                self._file_digests[instance] = {command.key: _file_digests(command.request["spec"])}
            elif command.kind == "WriteFiles":
                earlier, digests = self._file_digests.setdefault(instance, {}), _file_digests(command.request)
                written = [each for key, each in earlier.items() if not _was_rejected(tx, command.uid, key)]
                if written and digests != written[-1]:
                    self._check_permit(tx, command, instance)
                earlier[command.key] = digests

    def end_commit(self) -> None:
        self._permitted.clear()
        self._left_service.clear()

    @property
    def needs_reports(self) -> bool:
        """Whether `committed` has work to do even without commands."""
        return bool(self._left_service)

    def _check_permit(self, tx: Tx, command: EffectRecord, instance: str) -> None:
        uid = command.request["jobUid"]  # not the command's owner, which a defect can make another resource
        job = self._world.watcher.jobs.get(uid)
        permit = None if job is None else job.status.disruption
        if instance in self._permitted or (permit is not None and permit.instance == instance):
            if command.kind == "StopJob":
                self._unprotected.discard(instance)
        elif instance in self._unprotected and self._is_reported_ready(tx, uid, instance):
            text = f"{command.owner} issues {command.description} for a ready instance without a permit"
            self._world.fail(WrongStop(text))

    def _is_reported_ready(self, tx: Tx, uid: str, instance: str) -> bool:
        row = next((row for row in nodes.list_instances(tx, uid=uid) if row.id == instance), None)
        return row is not None and row.state == "ready" and row.ready and self._world.watcher.is_responsive(row.node)

    # Run-to-completion jobs

    def _follow_run(self, before: Job | None, job: Job) -> None:
        instance = None if before is None else before.status.instance_id
        if before is None or instance is None or not before.spec.runs_to_completion:
            return
        if before.status.phase == "running":
            self._finishing.add(instance)
        if self._is_overridden(before) or not job.spec.runs_to_completion or not self._has_claim(instance):
            self._overridden.add(instance)

    def _has_claim(self, instance: str) -> bool:
        return any(claim.instance == instance for claim in self._world.watcher.allocations.values())

    def _check_left_to_finish(self, tx: Tx, command: EffectRecord, instance: str) -> None:
        """Only an override stops a running run-to-completion job."""
        if instance in self._finishing and instance not in self._overridden and self._has_claim(instance):
            self._world.fail(WrongStop(f"{command.owner} is running to completion, but issues {command.description}"))

    def forking(self, command: StartJob) -> None:
        """A run-to-completion job with `drop` starts at most once per run. RequeueLaws has the rule for `lab`."""
        job = self._world.watcher.jobs.get(command.job_uid)
        if job is None or job.project in CALLERS:
            return
        if not job.spec.runs_to_completion or command.spec.requirements.on_runtime_failure != "drop":
            return
        run_generation = command.instance.rsplit(".", 2)[1]
        run = (job.uid, run_generation, command.run_time or job.status.history_generation)
        if job.spec.requeue and job.status.last_exit and job.status.last_exit.cause == "preempted":
            self._runs.pop(run, None)  # its owner has asked for that
        first = self._runs.setdefault(run, command.instance)
        if first != command.instance:
            self._world.fail(RanTwice(f"{job.ref} has `drop`, ran as {first}, and runs again as {command.instance}"))

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """Every permit is released, and a change stays deferred only for a reason that still applies.

        An unschedulable job keeps its permit until the deadline, which may be later than the end of the run.
        """
        jobs = self._world.watcher.jobs.values()
        now = self._world.scheduler.now
        yield from surplus_laws.leftovers(self._world, tx)
        for job in jobs:
            permit, deferred = job.status.disruption, job.status.deferred
            if permit is not None and not (job.status.phase == "pending" and permit.deadline > now):
                yield f"{job.ref} still holds a permit for {permit.cause}"
            if deferred is None:
                yield from self._old_files(job)
                continue
            covered = any(ready_instance(other) for other in jobs if other is not job and same_group(job, other))
            if deferred.reason in ("NoImage", "NoSecret") and lacks_image_or_secret(job.spec):
                continue
            if deferred.reason == "Busy" and not self._could_all_updates_fit(tx, job):
                continue
            if deferred.reason not in LASTING_DEFERRALS or (deferred.reason == "LastReady" and covered):
                yield f"{job.ref} still defers its {deferred.cause}: {deferred.reason}, {deferred.message}"

    def _could_all_updates_fit(self, tx: Tx, job: Job) -> bool:
        """Whether the schedulable machines could hold the new specs of all waiting jobs in this job's bundle.

        If not, some of them must keep their old instances, whose capacity the others may need.
        """
        siblings = (other for other in self._world.watcher.jobs.values() if other.owner == job.owner)
        waiting = {other.uid: other for other in siblings if other.status.deferred is not None}
        cordoned = {node.name for node in resources.list_all(tx, "node") if node.status.no_schedule}
        free_milli = {node.name: node.inventory.capacity_milli for node in self._world.nodes}
        for process in self._world.processes():
            if process.facts.uid not in waiting:
                free_milli[process.facts.node] -= process.command.capacity_milli
        return _can_pack(list(waiting.values()), free_milli | dict.fromkeys(cordoned, 0))

    def _old_files(self, job: Job) -> Iterator[str]:
        wanted = job.spec.files.get(CONFIG_FILE)
        node = self._world.find_node(job.status.node or "")
        process = None if node is None else node.machine.processes.get(ready_instance(job) or "")
        if wanted is not None and process is not None and job.spec.active:
            text = process.file(CONFIG_FILE) or ""
            if digest_of(text) != wanted.digest:
                yield f"{job.ref} is ready with an outdated {CONFIG_FILE}: {text}"


def _can_pack(jobs: list[Job], free_milli: dict[str, int]) -> bool:
    if not jobs:
        return True
    spec = jobs[0].spec
    needed = round(spec.requirements.required_capacity * 1000)
    nodes = (node for node, free in free_milli.items() if free >= needed and spec.node in (None, node))
    return any(_can_pack(jobs[1:], free_milli | {node: free_milli[node] - needed}) for node in nodes)


def _is_peer(other: Job, permit: Permit) -> bool:
    """Completed, deleted and cron jobs cannot stand in for a job. Stopped ones count only for moves."""
    if other.deleting or other.status.phase == "completed" or other.spec.schedule is not None:
        return False
    return other.spec.active or permit.cause == "move" or ready_instance(other) is not None


def _was_rejected(tx: Tx, uid: str, key: str) -> bool:
    record = effects.find(tx, uid, key)
    return record is not None and record.state == "rejected"


def _file_digests(request: Document) -> Document:
    return {path: file.get("digest") for path, file in request.get("files", {}).items()}
