"""Checks after the last fault: every resource is settled or explained, and another pass would change nothing."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.replay import DECISIONS, replay
from rmctl.controllers.registry import CONTROLLERS
from rmctl.controllers.runtime.decision import Decision, Facts
from rmctl.resources import conditions
from rmctl.resources.canonical_json import canonical
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from rmctl.resources.resource import Kept, Resource
from rmctl.store import effects, events, nodes, queue, resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx
from tests.simulation.disruption_laws import LASTING_DEFERRALS
from tests.simulation.machine import is_bound_to_exit, lacks_image_or_secret
from tests.support.cached_rows import stale_rows
from tests.support.decisions import blocks_of, machines_of
from tests.support.ledger_totals import sum_claims

if TYPE_CHECKING:
    from tests.simulation.server import SimServer
    from tests.simulation.world import World

WAKE_SECONDS = 7.0
"""A job that could be placed must be woken within this time."""
DETECTION_SECONDS = 4.0
"""A silent node must be detected within this time."""
BY_KIND = {controller.kind: controller for controller in CONTROLLERS}
QUIET = frozenset({"Running", "Completed", "Dormant", "NoFit", "Dropped", "Broken", "Scheduled"})
"""Reasons of Ready with which a job may stay for good."""
CHANGING = frozenset({"Starting", "Recovering", "CrashLooping", "NoFit"})
"""Further reasons for a job that keeps exiting by itself."""
LACKING = frozenset({"NoImage", "NoSecret", "DataLost"})
"""A paused or halted rollout can leave a job with a version that cannot start. Volumes end with their instance."""
QUIET_BUNDLES = frozenset(
    {"AllRunning", "Completed", "Dormant", "NoFit", "Broken", "JobDropped", "RollingOut", "Scheduled"}
)
Some = Resource[Any, Any]


class FinalChecks:
    def __init__(self, world: World) -> None:
        self._world = world
        self._asleep_since: dict[tuple[str, float], float] = {}
        """Since when jobs sleep although they could be placed, by uid and the instant of their next pass."""

    def _informed_server(self) -> SimServer | None:
        """One that has read every commit."""
        server = self._world.server
        if server is not None and self._world.cluster is not None:
            server.store.writer.catch_up()
        return server

    def first_problem(self) -> str | None:
        """Why the fleet is not settled; None once it is."""
        server = self._informed_server()
        if server is None or server.manager is None:
            return "there is no server"
        with self._world.committed() as tx:
            return next(self._problems(tx, server), None)

    def check_in_calm(self) -> None:
        """Between faults: every node has a pass ahead of it, and the fleet view equals the store."""
        server = self._informed_server()
        if server is None or server.manager is None:
            return
        with self._world.committed() as tx:
            for node in resources.list_all(tx, "node"):
                if queue_row(tx, node) is None and node.status.phase in ("running", "silent"):
                    self._world.fail(f"{node.ref} is {node.status.phase}, and has no further pass")
            for problem in (
                *self._view(tx, server),
                *_undetected_silence(tx, server),
                *stale_rows(tx, server.store),
            ):
                self._world.fail(problem)

    def check_waiting_jobs(self) -> None:
        """No job may sleep while there is capacity for it."""
        server = self._informed_server()
        asleep = [job for job in self._world.watcher.jobs.values() if job.status.phase == "pending"]
        if server is None or server.manager is None or not asleep:
            self._asleep_since = {}
            return
        seen, now = {}, self._world.scheduler.monotonic
        with self._world.committed() as tx:
            for job in asleep:
                stored = resources.find(tx, job.ref)
                row: Any = None if stored is None else queue_row(tx, stored)
                if stored is None or row is None or row.expires_at is not None or row.available_at < tx.now + 3:
                    continue
                decision = self._decision(tx, server, stored)
                if machines_of(decision):
                    continue  # nothing wakes a job when a cloud has machines again: it looks by itself
                if _reason(stored) == "NoFit" and _would_change(tx, stored, decision):
                    since = seen[job.uid, row.available_at] = self._asleep_since.get((job.uid, row.available_at), now)
                    if now - since > WAKE_SECONDS:
                        left = row.available_at - tx.now
                        self._world.fail(f"{job.ref} sleeps another {left:.0f} s though there is capacity for it")
        self._asleep_since = seen

    def _problems(self, tx: Tx, server: SimServer) -> Iterator[str]:
        alive = {p.facts.id: p.facts.uid for node in self._world.nodes for p in node.machine.alive()}
        stored: list[Some] = [r for kind in BY_KIND for r in resources.list_all(tx, kind)]
        yield from self._specs({r.name: r for r in stored if r.ref.kind == "bundle"})
        for effect in effects.list_all(tx):
            job = self._world.watcher.jobs.get(effect.uid)
            if not effect.final and not (job is not None and lacks_image_or_secret(job.spec)):
                yield f"{effect.id} is {effect.state}: {effect.error}"
        for row in queue.list_all(tx):
            if row.errors:
                yield f"{row.kind}/{row.name} has failed {row.errors} times"
        for resource in stored:
            yield from self._explained(resource)
            if resource.ref.kind == "job":
                mine = [instance for instance, uid in alive.items() if uid == resource.uid]
                yield from _job(resource, mine, {node.name for node in self._world.nodes})
            yield from self._open_decisions(tx, server, resource)
        uids = {r.uid for r in stored}
        yield from (f"{instance} runs without a job" for instance, uid in alive.items() if uid not in uids)
        yield from (f"{a.id} is a claim without an owner" for a in ledger.list_allocations(tx) if a.uid not in uids)
        yield from self._world.watcher.moves.leftovers(tx)
        yield from self._world.watcher.drains.leftovers(tx)
        yield from self._world.watcher.disruptions.leftovers()
        yield from self._world.watcher.rollouts.leftovers(tx)
        yield from self._world.watcher.lists.leftovers()
        yield from self._world.watcher.spares.leftovers(tx)
        yield from self._world.watcher.peers.leftovers(tx)
        yield from self._world.watcher.services.leftovers(tx)
        yield from self._world.machines.laws.leftovers(tx)
        if self._world.watcher.clouds is not None:
            yield from self._world.watcher.clouds.leftovers()
        yield from self._ledger(tx)
        yield from self._view(tx, server)
        if self._world.profile.varied:
            yield from _replayed(tx, server)

    def _specs(self, stored: dict[str, Some]) -> Iterator[str]:
        for name, wanted in self._world.client.acknowledged.items():
            found = stored.get(name)
            have = None if found is None or found.deleting else canonical(found.document)
            if have != wanted:
                yield f"bundle/{name}: acknowledged {wanted}, stored {have}"

    def spec_problems(self) -> list[str]:
        """Acknowledged specs that are not stored. To be called while no write is in progress."""
        with self._world.committed() as tx:
            return list(self._specs({r.name: r for r in resources.list_all(tx, "bundle")}))

    def _explained(self, resource: Some) -> Iterator[str]:
        if resource.status.observed_generation != resource.generation:
            yield f"{resource.ref}: generation {resource.generation}, observed {resource.status.observed_generation}"
        if resource.deleting:
            yield f"{resource.ref} is still being deleted"
        ready = conditions.find(resource.status.conditions, "Ready")
        if ready is None or (ready.status != "True" and not (ready.reason and ready.message)):
            yield f"{resource.ref} is not ready and does not say why: {ready}"
        elif (
            resource.ref.kind == "bundle" and ready.reason not in QUIET_BUNDLES | CHANGING | LASTING_DEFERRALS | LACKING
        ):
            yield f"{resource.ref} is {ready.reason}: {ready.message}"

    def _ledger(self, tx: Tx) -> Iterator[str]:
        summed = sum_claims(tx, "local")
        for resource, (_, claimed) in ledger.rollup(tx, "local").items():
            if summed.get(resource, claimed) != claimed:
                yield f"rollup of {resource} is {claimed}, the claims add up to {summed[resource]}"
        for node in self._world.nodes:
            claims = ledger.list_allocations(tx, node=node.name)
            for resource, (_, _, claimed) in ledger.room(tx, node.name).items():
                total = sum(dict(ledger.scalars(claim))[resource] for claim in claims)
                if total != claimed:
                    yield f"{node.name} has {claimed} {resource} claimed, the claims add up to {total}"

    def _view(self, tx: Tx, server: SimServer) -> Iterator[str]:
        """The fleet view must equal one that is loaded afresh."""
        assert server.manager is not None
        kept, read = server.manager.fleet, Fleet(server.store)
        read._load(tx)
        if kept.view != read.view:
            yield f"the fleet view differs from the store: {_difference(kept, read)}"
        waiting = [sorted(jobs) for fleet in (kept, read) for jobs in ([j.uid for j in fleet.waiting("local")],)]
        if waiting[0] != waiting[1]:
            yield f"the fleet view has {waiting[0]} waiting, the store {waiting[1]}"

    def _open_decisions(self, tx: Tx, server: SimServer, resource: Some) -> Iterator[str]:
        """Another pass must change nothing, and a pass that is due later must be in the queue."""
        decision = self._decision(tx, server, resource)
        if _would_change(tx, resource, decision):
            yield f"{resource.ref} would change in another pass"
        elif decision.requeue_after is not None and queue_row(tx, resource) is None:
            yield f"{resource.ref} needs a pass in {decision.requeue_after:.0f} s, and has none"

    def _decision(self, tx: Tx, server: SimServer, resource: Some) -> Decision:
        assert server.manager is not None
        controller = BY_KIND[resource.ref.kind]
        view = controller.observe(resource, FleetReader(tx, server.manager.fleet, server.manager.started_at))
        return controller.decide(resource, view, Facts(now=tx.now, seed=1))


def _undetected_silence(tx: Tx, server: SimServer) -> Iterator[str]:
    """Nodes that have been silent for a while without it being detected."""
    assert server.manager is not None
    now, since = server.environment.now(), server.store.heard_since(server.manager.passes.epoch.since())
    for facts in nodes.all_facts(tx):
        node = resources.find(tx, Ref("node", facts.node))
        pool = None if node is None else resources.find(tx, Ref("pool", node.spec.pool))
        if node is None or pool is None or node.status.phase != "running":
            continue
        limit = max(facts.silent_seconds, pool.spec.disconnect.silent_seconds)
        quiet = now - max(facts.last_heartbeat, since) - limit
        if quiet > DETECTION_SECONDS:
            yield f"{node.ref} has been silent for {quiet:.1f} s, and its status does not say so"


def _would_change(tx: Tx, resource: Some, decision: Decision) -> bool:
    new = [e for e in decision.effects if effects.find(tx, resource.uid, e.key) is None]
    acts = new or decision.claims or decision.children or blocks_of(decision)
    if isinstance(decision.status, Kept):
        return bool(acts)
    then = None if decision.status is None else conditions.find(decision.status.conditions, "Ready")
    return bool(acts) or (then is not None and then.reason != _reason(resource))


def queue_row(tx: Tx, resource: Some) -> object | None:
    rows = queue.list_all(tx)
    return next((r for r in rows if (r.kind, r.project, r.name) == _key(resource)), None)


def _key(resource: Some) -> tuple[str, str, str]:
    return resource.ref.kind, resource.ref.project, resource.ref.name


def _reason(resource: Some) -> str:
    ready = conditions.find(resource.status.conditions, "Ready")
    return "" if ready is None else ready.reason


def _job(job: Some, living: list[str], nodes: set[str]) -> Iterator[str]:
    assert isinstance(job, Job)
    ready = conditions.find(job.status.conditions, "Ready")
    if ready is None:
        return
    steady = not is_bound_to_exit(job.spec)
    if ready.reason == "Starting" and not all(job.spec.peers.values()) and not living:
        return  # the laws of peers check that it waits for an address that does not exist
    if lacks_image_or_secret(job.spec) and not living and ready.reason in {"Starting", *LACKING}:
        return
    if ready.reason == "DataLost" and not living and job.status.data_node not in nodes:
        return  # the laws of idle instances check why the node has gone
    if job.status.kept and job.status.deferred is not None and living == [job.status.instance_id]:
        return  # the laws of disruptions check the reason
    if ready.reason not in QUIET and (steady or ready.reason not in CHANGING):
        yield f"{job.ref} is {ready.reason}: {ready.message}"
    wanted = [job.status.instance_id] if ready.reason == "Running" else []
    if living != wanted and (steady or len(living) > 1):
        yield f"{job.ref} is {ready.reason}, {wanted} should run and {living} do"


def _difference(kept: Fleet, read: Fleet) -> str:
    for mine, theirs in zip(kept.view.pool("local"), read.view.pool("local"), strict=False):
        if mine != theirs:
            return f"{mine} is {theirs}"
    return "nodes"


def _replayed(tx: Tx, server: SimServer) -> Iterator[str]:
    """Every placement decision that can be replayed must come out the same."""
    assert server.manager is not None
    for event in events.list_for(tx, limit=10_000):
        if event.type in DECISIONS and event.ref.kind == "job":
            found = replay(tx, event.id, server.manager.fleet)
            if found is not None and found.equal is False:
                yield f"decision {event.id} of {event.ref} is {found.decided}, made again it is {found.replayed}"
