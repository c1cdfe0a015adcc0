"""Invariants of `disruption.improve`, which continue those of prediction_laws.py.

4. Under constant load the planner stops, and each completed action lowers the score.
5. It never moves an unmovable or protected job, or breaks `survive`. A crash leaves no node cordoned.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rmctl.resources.durations import HOUR
from rmctl.resources.kinds.drain import DRAIN_LABEL, Drain
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.migration import JOB_UID_LABEL, Migration
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.pool_improvement import IMPROVES_LABEL, Action, ImprovementStatus
from rmctl.resources.records.allocation import DRAINING
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import ResourceDeleted, ResourceWritten
from tests.simulation.jobs.finite_work import is_finite
from tests.simulation.laws import Laws
from tests.simulation.model.hardware import zones_of
from tests.simulation.model.machine import always_exits
from tests.simulation.promises import WrongStop

if TYPE_CHECKING:
    from tests.simulation.world import World

MAX_HOURS = 8
IDLE_SECONDS = 7.0
"""Long enough for a proposal, and for its action to start."""


class ImprovementLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._pool: Pool | None = None
        self._nodes: dict[str, Node] = {}
        self.migrations: dict[str, Migration] = {}
        self.is_load_constant = False
        self._unjudged: tuple[Action, tuple[float, ...]] | None = None
        """The latest action under constant load, and the score when it started."""

    @property
    def action(self) -> Action | None:
        return self._state.current

    @property
    def _state(self) -> ImprovementStatus:
        return (self._pool and self._pool.status.improvement) or ImprovementStatus()

    def notified(self, note: object) -> None:
        match note:
            case ResourceWritten(resource=Pool() as pool):
                before, self._pool = self._state, pool
                if self._state.history[:1] != before.history[:1] and before.current:
                    self.world.counts[f"{before.current.reason} actions {self._state.history[0].phase}"] += 1
                    self._unjudged = self._unjudged if self._state.history[0].phase == "done" else None
                if self._state.started > before.started:
                    self._check_start(before)
                if self._state.started > before.started and self._state.current and self.is_load_constant:
                    self._judge_last_action()
                    self._unjudged = self._state.current, self._score(without=self._state.current)
            case ResourceWritten(resource=Job() as job, before=Job() as before):
                self._check_permit(before, job)
            case ResourceWritten(resource=Node() as node):
                self._nodes[node.name] = node
                if node.status.phase == "terminated" and node.status.boot_id is None:
                    self._unjudged = None  # a failed launch changes the score, whatever the planner does
            case ResourceDeleted(resource=Node() as node):
                del self._nodes[node.name]
            case ResourceWritten(resource=Migration() as migration) if migration.spec.target_node_id:
                is_planned = IMPROVES_LABEL in migration.labels or DRAIN_LABEL in migration.labels
                if is_planned and self.migrations.setdefault(migration.name, migration) is migration:
                    self._check_move(self.world.watcher.jobs[migration.labels[JOB_UID_LABEL]], migration)
                if is_planned and migration.status.target_node not in (None, migration.spec.target_node_id):
                    self.world.fail(f"{migration.ref} goes to {migration.status.target_node} instead of its target")
            case _:
                pass

    def _check_start(self, before: ImprovementStatus) -> None:
        """A proposal may arrive late from another server, after its action has been taken."""
        action = self._state.current
        if before.current is not None and self._state.history[:1] == before.history[:1]:
            self.world.fail(f"an action starts before this one has ended: {before.current.summary}")
        nodes = {str(job.ref): job.status.node for job in self.world.watcher.jobs.values()}
        for move in action.moves if action else ():
            if nodes.get(f"job/{move.job}") == move.node:
                self.world.fail(f"job/{move.job} is already on {move.node}, but an action starts: {action.summary}")

    def _check_move(self, job: Job, migration: Migration) -> None:
        spec = job.spec
        may_restart = IMPROVES_LABEL in migration.labels and (spec.role == "backup" or spec.is_standby)
        is_movable = spec.movable or (
            spec.movable is None and (may_restart or spec.migration_strategy != "stopThenStart")
        )
        if not is_movable or is_finite(self.world, job) or spec.volumes:
            self.world.fail(WrongStop(f"the planner moves {job.ref}, which is not movable"))
        if job.status.protection is not None:
            self.world.fail(f"the planner moves {job.ref}, which is protected")

    def _check_permit(self, before: Job, job: Job) -> None:
        """A protection also holds off a move that was requested earlier, unless that has already begun."""
        permit, move = job.status.disruption, job.status.move
        is_new = before.status.disruption is None and permit is not None and permit.cause == "move"
        if not is_new or move is None or move.migration not in self.migrations:
            return
        if job.status.protection is not None and self.world.watcher.drains.forced_share_elapsed(move.source_node) < 0:
            self.world.fail(WrongStop(f"the planner disrupts {job.ref}, which is protected"))

    def committed(self, notes: Sequence[object]) -> None:
        """The commit that ends a drain also uncordons its node, so that no crash can come between the two."""
        written = (note.resource for note in notes if isinstance(note, ResourceWritten))
        if any(isinstance(resource, Drain) and not resource.is_active for resource in written):
            with self.world.committed() as tx:
                for problem in self._abandoned_cordons(tx):
                    self.world.fail(problem)

    def check_convergence(self) -> None:
        """Let one hour pass at a time, since a job moves at most once per hour, until an hour has no action.

        A launch that the provider keeps refusing is retried indefinitely, and changes nothing.
        """
        world = self.world
        is_steady = not any(always_exits(job.spec) and job.status.phase != "completed" for job in self._jobs())
        self.is_load_constant = is_steady
        for _ in range(MAX_HOURS):
            started, survived = self._state.started, world.mix.survives(self._pool)
            world.scheduler.offset += HOUR + 1
            world.disturb(IDLE_SECONDS)
            self._await_idleness()
            self._judge_last_action()
            actions = self._state.history[: self._state.started - started]
            if not is_steady or all(past.is_refused and self._is_sold_out(past) for past in actions):
                return
            if survived and all(past.phase == "done" for past in actions):
                world.counts["promises kept"] += 1
                if not world.mix.survives(self._pool):
                    world.fail(f"the pool no longer survives a loss after: {self._state.history[0].summary}")
        world.fail(f"the planner is still acting after {MAX_HOURS} hours: {self._state.history[0].summary}")

    def _is_sold_out(self, action: Action) -> bool:
        cloud, launch = self.world.machines.cloud, action.launch
        if cloud is None or launch is None or self._pool is None:
            return False
        regions = [tier.region or "" for tier in self._pool.spec.tiers if tier.name == launch.tier]
        is_full = launch.zone in cloud.full or any(cloud.full.issuperset(zones_of(region)) for region in regions)
        return is_full or any(name == launch.instance_type for _, name in cloud.refused_types)

    def _await_idleness(self) -> None:
        started = None
        while started != self._state.started or self._state.current is not None:
            started = self._state.started
            self.world.scheduler.sleep(IDLE_SECONDS)

    def _judge_last_action(self) -> None:
        if self._unjudged is not None:
            (action, before), self._unjudged = self._unjudged, None
            self.world.counts["scored actions"] += 1
            after = self._score(without=self._state.current)
            if after[:2] > before[:2] if action.is_partial else after >= before:  # a later action ends the instance
                self.world.fail(f"the score went from {before} to {after} with: {action.summary}")

    def _score(self, without: Action | None) -> tuple[float, ...]:
        """Computed independently of the planner. `without` has just started, so its instance does not count yet."""
        assert self._pool is not None
        new = without and without.launch and without.launch.node
        rented = [node for node in self._nodes.values() if node.spec.instance and not node.status.terminate]
        instances = [(node.spec.instance, self._pool.spec.tier(node.spec.tier)) for node in rented if node.name != new]
        return (
            sum(self._broken_rules()),
            sum(instance.machine.labels != tier.machine.labels for instance, tier in instances),
            sum(
                job.status.phase == "pending" and bool(job.spec.requirements.required_gpu_model) for job in self._jobs()
            ),
            sum(instance.shape.price_per_hour for instance, _ in instances),
            len(instances),
        )

    def _broken_rules(self) -> Iterator[bool]:
        placed = [job for job in self._jobs() if job.status.node in self._nodes and not job.spec.node_service]
        entries = defaultdict(list)
        for job in placed:
            entries[job.spec.bundle, job.spec.role, job.spec.entry].append(job.status.node)
            primaries = (
                other for other in placed if (other.spec.bundle, other.spec.role) == (job.spec.bundle, "primary")
            )
            nodes, own = [self._nodes[other.status.node] for other in primaries], self._nodes[job.status.node]
            yield job.spec.forbid.same_node == "forbid" and own in nodes
            yield job.spec.forbid.same_az == "forbid" and own.status.zone in {node.status.zone for node in nodes}
        yield from self._jobs_reclaimable_together(placed)
        yield from (len(nodes) > 1 and len(set(nodes)) == 1 for nodes in entries.values())

    def _jobs_reclaimable_together(self, placed: Sequence[Job]) -> Iterator[bool]:
        ruled = {job.spec.bundle for job in self._jobs() if job.spec.forbid.both_interruptible == "forbid"}
        instances = ((job, self._nodes[job.status.node].spec.instance) for job in placed if job.spec.bundle in ruled)
        on_spot = [job.spec for job, instance in instances if instance and instance.launch_mode == "spot"]
        for spec in on_spot:
            yield any(other.bundle == spec.bundle and other.role != spec.role for other in on_spot)

    def _jobs(self) -> list[Job]:
        return list(self.world.watcher.jobs.values())

    def leftovers(self, tx: Tx) -> Iterator[str]:
        if (action := self._state.current) is not None:
            yield f"the pool is still {action.phase}: {action.summary}"
        yield from self._abandoned_cordons(tx)

    def _abandoned_cordons(self, tx: Tx) -> Iterator[str]:
        for drain in resources.list_all(tx, "drain"):
            assert isinstance(drain, Drain)
            node = self._nodes.get(drain.name)
            if drain.is_active or node is None or node.status.terminate is not None:
                continue
            causes = [row.cause for row in ledger.block_rows(tx, drain.name) if row.reason == DRAINING]
            if drain.spec.targets is not None and str(drain.ref) in causes:
                yield f"{drain.name} is still cordoned by its drain, which is {drain.status.phase}"
