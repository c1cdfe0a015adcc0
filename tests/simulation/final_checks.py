"""Checks after the last fault: each resource is settled or reports why not, and reconciling it is a no-op."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.replay import DECISIONS, replay
from rmctl.controllers.registry import CONTROLLERS
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job, JobStatus
from rmctl.resources.names import Ref
from rmctl.resources.resource import ManagedResource, Unchanged
from rmctl.store import clock_jumps, effects, events, nodes, queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from tests.simulation.disruptions.disruption_laws import LASTING_DEFERRALS
from tests.simulation.health import recovery_laws
from tests.simulation.health.recovery_laws import MISSING_INPUT_REASONS, RESTARTING_REASONS
from tests.simulation.model.machine import lacks_image_or_secret
from tests.simulation.promises import Harm
from tests.support.cached_rows import stale_rows
from tests.support.decisions import blocks_of, machines_of
from tests.support.ledger_totals import node_capacity, sum_claims

if TYPE_CHECKING:
    from tests.simulation.model.server import SimServer
    from tests.simulation.world import World

ENQUEUE_TIMEOUT_SECONDS = 7.0
"""A job that can be placed must be enqueued within this time."""
DETECTION_SECONDS = 4.0
"""A silent node must be detected within this time."""
BY_KIND = {controller.kind: controller for controller in CONTROLLERS}
STABLE_BUNDLE_REASONS = frozenset(
    {
        "AllRunning",
        "Cancelled",
        "Completed",
        "Dormant",
        "NoFit",
        "Queued",
        "Broken",
        "JobDropped",
        "RollingOut",
        "RolloutFailed",
        "Scheduled",
        "WaitingForJob",
        "WaitingForReservation",
    }
)
AnyResource = ManagedResource[Any, Any]


class FinalChecks:
    def __init__(self, world: World) -> None:
        self._world = world
        self._asleep_since: dict[tuple[str, float], float] = {}
        """When each placeable job was first seen sleeping, keyed by UID and next reconcile time."""

    def _current_server(self) -> SimServer | None:
        """Return a server that has caught up with every commit."""
        server = self._world.server
        if server is not None and self._world.cluster is not None:
            server.store.writer.catch_up()
        return server

    def find_problem(self, matches: Callable[[str | Harm], bool]) -> str | Harm | None:
        """Return the first matching reason why the fleet has not settled."""
        server = self._current_server()
        if server is None or server.manager is None:
            return recovery_laws.NO_SERVER
        with self._world.committed() as tx:
            return next(filter(matches, self._problems(tx, server)), None)

    def check_between_faults(self) -> None:
        """Between faults, the fleet view matches the store."""
        server = self._current_server()
        if server is None or server.manager is None:
            return
        with self._world.committed() as tx:
            for problem in (
                *self._view(tx, server),
                *_undetected_silence(tx, server),
                *stale_rows(tx, server.store),
            ):
                self._world.fail(problem)

    def check_waiting_jobs(self) -> None:
        """A pending job must be enqueued promptly when there is capacity for it."""
        server = self._current_server()
        asleep = [job for job in self._world.watcher.jobs.values() if job.status.phase == "pending"]
        if server is None or server.manager is None or not asleep:
            self._asleep_since = {}
            return
        seen, now = {}, self._world.scheduler.monotonic
        with self._world.committed() as tx:
            for job in asleep:
                row = queue.find(tx, job.ref)
                if row is None or row.expires_at is not None or row.available_at < tx.now + 3:
                    continue
                stored = resources.find(tx, job.ref)
                if stored is None or _reason(stored) not in ("NoFit", "Queued"):
                    continue
                decision = self._decision(tx, server, stored)
                if machines_of(decision):
                    continue  # no event signals that cloud capacity is back, so the job polls
                if _waits_for_another_resource(decision):
                    continue  # a reconcile would not give it a node
                if _only_loses_expected_start(stored, decision) and any(_is_overdue(each, tx.now) for each in asleep):
                    continue  # a late nominee has outdated the estimate, but there is no capacity to offer
                if _would_change(tx, stored, decision):
                    since = seen[job.uid, row.available_at] = self._asleep_since.get((job.uid, row.available_at), now)
                    if now - since > ENQUEUE_TIMEOUT_SECONDS:
                        left = row.available_at - tx.now
                        self._world.fail(f"{job.ref} fits, but its next reconcile is {left:.0f} s away")
        self._asleep_since = seen

    def _problems(self, tx: Tx, server: SimServer) -> Iterator[str | Harm]:
        stored: list[AnyResource] = [r for kind in BY_KIND for r in resources.list_all(tx, kind)]
        yield from recovery_laws.lost_specs(self._world, tx)
        yield from recovery_laws.job_problems(self._world, tx)
        for effect in effects.list_all(tx):
            job = self._world.watcher.jobs.get(effect.uid)
            if not effect.final and not (job is not None and lacks_image_or_secret(job.spec)):
                yield f"{effect.id} is {effect.state}: {effect.error}"
        for row in queue.list_all(tx):
            if row.errors:
                yield f"{row.kind}/{row.name} has failed {row.errors} times"
        for resource in stored:
            yield from self._explained(resource)
            yield from self._open_decisions(tx, server, resource)
        uids = {r.uid for r in stored}
        yield from (f"{a.id} is a claim without an owner" for a in ledger.list_allocations(tx) if a.uid not in uids)
        yield from self._world.watcher.moves.leftovers(tx)
        yield from self._world.watcher.drains.leftovers(tx)
        yield from self._world.watcher.disruptions.leftovers(tx)
        yield from self._world.watcher.rollouts.leftovers(tx)
        yield from self._world.watcher.lists.leftovers()
        yield from self._world.watcher.spares.leftovers(tx)
        yield from self._world.watcher.peers.leftovers(tx)
        yield from self._world.watcher.services.leftovers(tx)
        yield from self._world.machines.laws.leftovers(tx)
        if self._world.watcher.clouds is not None:
            yield from self._world.watcher.clouds.leftovers()
        for laws in self._world.feature_laws:
            yield from laws.leftovers(tx)
        yield from self._ledger(tx)
        yield from self._view(tx, server)
        if self._world.profile.varied:
            yield from _replayed(tx, server)

    def _explained(self, resource: AnyResource) -> Iterator[str]:
        if resource.status.observed_generation != resource.generation:
            yield f"{resource.ref}: generation {resource.generation}, observed {resource.status.observed_generation}"
        if resource.deleting:
            yield f"{resource.ref} is still being deleted"
        ready = conditions.find(resource.status.conditions, "Ready")
        if ready is None or (ready.status != "True" and not (ready.reason and ready.message)):
            yield f"{resource.ref} is not ready and gives no reason: {ready}"
        elif (
            resource.ref.kind == "bundle"
            and ready.reason
            not in STABLE_BUNDLE_REASONS | RESTARTING_REASONS | LASTING_DEFERRALS | MISSING_INPUT_REASONS
        ):
            yield f"{resource.ref} is {ready.reason}: {ready.message}"

    def _ledger(self, tx: Tx) -> Iterator[str]:
        summed = sum_claims(tx, "local")
        for resource, (_, claimed) in ledger.rollup(tx, "local").items():
            if summed.get(resource, claimed) != claimed:
                yield f"rollup of {resource} is {claimed}, the claims add up to {summed[resource]}"
        for node in self._world.nodes:
            claims = ledger.list_allocations(tx, node=node.name)
            for resource, (_, _, claimed) in node_capacity(tx, node.name).items():
                total = sum(claim.amounts.get(resource, 0) for claim in claims)
                if total != claimed:
                    yield f"{node.name} has {claimed} {resource} claimed, the claims add up to {total}"

    def _view(self, tx: Tx, server: SimServer) -> Iterator[str]:
        """The fleet view must equal a freshly loaded one."""
        assert server.manager is not None
        cached, loaded = server.manager.fleet, Fleet(server.store)
        loaded._load(tx)
        if cached.view != loaded.view:
            yield f"the fleet view differs from the store: {_difference(cached, loaded)}"
        waiting = [sorted(jobs) for fleet in (cached, loaded) for jobs in ([j.uid for j in fleet.backlog("local")],)]
        if waiting[0] != waiting[1]:
            yield f"the fleet view has {waiting[0]} waiting, the store {waiting[1]}"
        if _queue(cached, tx.now) != _queue(loaded, tx.now):
            yield f"the queue is {_queue(cached, tx.now)}, but a restarted server's is {_queue(loaded, tx.now)}"

    def _open_decisions(self, tx: Tx, server: SimServer, resource: AnyResource) -> Iterator[str]:
        """Another reconcile must be a no-op, and a requested requeue must be in the queue."""
        decision = self._decision(tx, server, resource)
        if _would_change(tx, resource, decision):
            yield f"{resource.ref} would change in another reconcile"
        elif decision.requeue_after is not None and queue.find(tx, resource.ref) is None:
            yield f"{resource.ref} needs a requeue in {decision.requeue_after:.0f} s but is not queued"

    def _decision(self, tx: Tx, server: SimServer, resource: AnyResource) -> Decision:
        assert server.manager is not None
        controller = BY_KIND[resource.ref.kind]
        reader = FleetReader(tx, server.manager.fleet, server.manager.started_at)
        view = controller.observe(resource, reader)
        return controller.decide(resource, view, Facts(now=reader.now, seed=1, clock_jump=clock_jumps.find(tx)))


def _undetected_silence(tx: Tx, server: SimServer) -> Iterator[str]:
    """Report nodes that have been silent for a while but are still marked as running."""
    assert server.manager is not None
    now, since = server.environment.now(), server.store.listening_since(server.manager.reconciler.epoch.since())
    for facts in nodes.all_facts(tx):
        node = resources.find(tx, Ref("node", facts.node))
        pool = None if node is None else resources.find(tx, Ref("pool", node.spec.pool))
        if node is None or pool is None or node.status.phase != "running":
            continue
        limit = max(facts.silent_seconds, pool.spec.disconnect.silent_seconds)
        quiet = now - max(facts.last_heartbeat, since) - limit
        if quiet > DETECTION_SECONDS:
            yield f"{node.ref} has been silent for {quiet:.1f} s, but its status is still running"


def _would_change(tx: Tx, resource: AnyResource, decision: Decision) -> bool:
    new = [e for e in decision.effects if effects.find(tx, resource.uid, e.key) is None]
    changes = new or decision.ledger_changes or decision.children or blocks_of(decision)
    if isinstance(decision.status, Unchanged):
        return bool(changes)
    ready = None if decision.status is None else conditions.find(decision.status.conditions, "Ready")
    return bool(changes) or (ready is not None and ready.reason != _reason(resource))


def _waits_for_another_resource(decision: Decision) -> bool:
    status = decision.status
    ready = None if status is None or isinstance(status, Unchanged) else conditions.find(status.conditions, "Ready")
    if ready is None:
        return False
    return ready.reason in ("WaitingForReservation", "NodeSilent") or "for the primary replica" in ready.message


def _only_loses_expected_start(job: AnyResource, decision: Decision) -> bool:
    status = decision.status
    if not isinstance(status, JobStatus) or status.queue is None or decision.ledger_changes:
        return False
    return _expected_start(job.status) is not None and _expected_start(status) is None


def _is_overdue(job: Job, now: float) -> bool:
    start = _expected_start(job.status)
    return start is not None and start <= now


def _expected_start(status: JobStatus) -> float | None:
    nomination = status.queue and status.queue.nomination
    return None if nomination is None else nomination.start


def _reason(resource: AnyResource) -> str:
    ready = conditions.find(resource.status.conditions, "Ready")
    return "" if ready is None else ready.reason


def _queue(fleet: Fleet, now: float) -> tuple[object, ...]:
    """Return each entry's position, and the nominations."""
    backlog = fleet.backlog("local")
    return {entry.ref: backlog.position(entry.uid, now) for entry in backlog}, backlog.nominees


def _difference(cached: Fleet, loaded: Fleet) -> str:
    for cached_node, loaded_node in zip(cached.view.pool("local"), loaded.view.pool("local"), strict=False):
        if cached_node != loaded_node:
            return f"{cached_node} != {loaded_node}"
    return "nodes"


def _replayed(tx: Tx, server: SimServer) -> Iterator[str]:
    """Replaying a placement decision must give the same result."""
    assert server.manager is not None
    for event in events.list_for(tx, limit=10_000):
        if event.type in DECISIONS and event.ref.kind == "job":
            result = replay(tx, event.id, server.manager.fleet)
            if result is not None and result.equal is False:
                yield f"decision {event.id} of {event.ref} was {result.decided}, but its replay is {result.replayed}"
