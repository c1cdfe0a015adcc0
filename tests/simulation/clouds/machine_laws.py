"""Invariants of the cloud instances that a server launches, checked during and after a run."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

from sqlalchemy import select

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.controllers.providers.machines.cloud import EFFECT_TAG
from rmctl.resources.kinds.node import Node
from rmctl.resources.names import Ref
from rmctl.store import effects, resources
from rmctl.store.db.tables import machines as slots
from rmctl.store.db.transaction import Tx
from tests.simulation.promises import RanTwice, WrongStop

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.model.machines import Machines
    from tests.simulation.world import World


class MachineLaws:
    """The cloud reports every launch and termination, and the watcher reports every node write."""

    def __init__(self, world: World, machines: Machines) -> None:
        self._world = world
        self._machines = machines
        self._launched: set[str] = set()

    def launching(self, tags: Mapping[str, str]) -> None:
        """Every launch has a recorded, unfinished effect, and each node gets at most one instance."""
        self._world.counts["machines"] += 1
        uid, _, key = tags[EFFECT_TAG].partition(":")
        with self._world.committed() as tx:
            record = effects.find(tx, uid, key)
        if record is None or record.final:
            state = "not recorded" if record is None else record.state
            self._world.fail(RanTwice(f"an instance was launched for {tags[EFFECT_TAG]}, which is {state}"))
        if uid in self._owners():
            self._world.fail(RanTwice(f"a second instance was launched for node {uid}"))

    def terminating(self, agent: SimAgent) -> None:
        """An instance with jobs is never terminated, unless its node is lost or a forced drain has timed out.

        Node services do not count as jobs here.
        """
        watcher = self._world.watcher
        claims = [claim.id for claim in watcher.allocations.values() if claim.node == agent.name and not claim.service]
        if claims and not watcher.is_lost(agent.name) and not watcher.drains.forced_drain_timed_out(agent.name):
            self._world.fail(WrongStop(f"the instance of {agent.name} was terminated while holding {claims}"))
        if self._machines.provider_file is not None and not watcher.is_lost(agent.name):
            self._check_grace(agent)

    def _check_grace(self, agent: SimAgent) -> None:
        """Where a termination cuts the power, every job has first had its grace period."""
        world = self._world
        with world.committed() as tx:
            node = resources.find(tx, Ref("node", agent.name))
        if node is None or node.status.terminate is None:
            return
        for process in agent.machine.alive():
            job = world.watcher.jobs.get(process.facts.uid)
            claims = world.watcher.allocations.values()
            if not job or not any(claim.node == agent.name and claim.owner == job.ref for claim in claims):
                continue  # it was abandoned while its node was lost
            if world.scheduler.now < node.status.terminate.issued_at + job.spec.stop_grace_seconds:
                world.fail(WrongStop(f"the power of {agent.name} was cut within the grace period of {job.ref}"))

    def forking(self, command: StartJob) -> None:
        """A job with `onDisconnect: stop` or `hold` does not start while it still runs on a terminating machine.

        The exceptions are a move that overlaps by design, and a node that an operator has declared lost.
        """
        world = self._world
        job = world.watcher.jobs.get(command.job_uid)
        if job is None or "replace" in (job.spec.on_disconnect, command.spec.on_disconnect):
            return
        for node in (node for node in world.nodes if node.is_shutting_down and node.name not in world.client.abandoned):
            for old in (process.facts for process in node.machine.alive() if process.facts.uid == job.uid):
                if old.id in world.watcher.disconnects.replaceable:
                    continue
                if not world.watcher.moves.may_overlap(command.instance, old.id):
                    text = f"{command.instance} starts while {old.id} runs on {node.name}, which is shutting down"
                    world.fail(RanTwice(text))

    def written(self, node: Node) -> None:
        if node.spec.provider != "agent":
            self._launched.add(node.name)

    def deleted(self, node: Node) -> None:
        """A node is not removed while its instance may still exist.

        A provider file may keep an instance from the server for longer than any launch is awaited. The audit must then
        find it, which `leftovers` checks.
        """
        self._launched.discard(node.name)
        if node.uid in self._owners() and not self._was_concealed(node):
            self._world.fail(f"{node.ref} was deleted while its instance still exists")

    def problems(self, tx: Tx) -> Iterator[str]:
        """The occupied tier slots match the nodes that have launched an instance."""
        cloud = self._machines.cloud
        if cloud is None:
            return
        if cloud.mismatches:
            yield "a launch was retried with a different request"
        taken = set(tx.execute(select(slots.c.node)).scalars())
        if taken != self._launched:
            yield f"tier slots are held by {sorted(taken)}, but instances were launched for {sorted(self._launched)}"

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """Live instances and cloud nodes match one to one."""
        cloud = self._machines.cloud
        if cloud is None:
            return
        launched = (node for node in resources.list_all(tx, "node") if node.spec.provider != "agent")
        known = {(node.status.provider_id or "").partition("~")[0]: node.name for node in launched}
        live = {f"{instance.region}/{instance.id}": instance.request.node for instance in cloud.live_instances}
        if known != live:
            yield f"the live instances are {live}, but the nodes have {known}"
        yield from self.problems(tx)

    def _was_concealed(self, node: Node) -> bool:
        """Return True if no response mentioned the node's instance for as long as the server must look for it."""
        provider, cloud = self._machines.provider_file, self._machines.cloud
        if provider is None or cloud is None:
            return False
        (instance,) = (each for each in cloud.live_instances if each.request.node == node.name)
        revealed_at = provider.revealed_at.get(instance.id, self._world.scheduler.now)
        return revealed_at - instance.launched_at >= cloud.odds.settle_seconds - cloud.odds.late_seconds

    def _owners(self) -> set[str]:
        """Return the UIDs of the nodes that have a live instance."""
        cloud = self._machines.cloud
        return (
            set()
            if cloud is None
            else {instance.tags[EFFECT_TAG].partition(":")[0] for instance in cloud.live_instances}
        )
