"""No job launches an instance while one that was launched for it is still on its way and would do."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.store.notifications import Reserved, ResourceDeleted, ResourceWritten
from tests.simulation.laws import Laws
from tests.simulation.model.cloud import SimInstance
from tests.simulation.promises import RanTwice

if TYPE_CHECKING:
    from tests.simulation.world import World


class Launched(NamedTuple):
    node: str
    job: Job
    """The job as it was at the launch."""


class RelaunchLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._nodes: dict[str, Node] = {}
        self._latest: dict[str, Launched] = {}
        """By job UID."""

    def committed(self, notes: Sequence[object]) -> None:
        """A job's launch is a commit that creates a node and allocates capacity on it."""
        created = set()
        for note in notes:
            match note:
                case ResourceWritten(resource=Node() as node) if node.spec.provider != "agent":
                    if node.name not in self._nodes:
                        created.add(node.name)
                    self._nodes[node.name] = node
                case ResourceDeleted(resource=Node() as node):
                    self._nodes.pop(node.name, None)
        for note in notes if created else ():
            if isinstance(note, Reserved) and note.allocation.node in created:
                self._launching(note.allocation.uid, note.allocation.node)

    def _launching(self, uid: str, node: str) -> None:
        job = self.world.watcher.jobs.get(uid)
        if job is None or job.spec.tasks is not None or job.spec.gang_size is not None:  # these need several instances
            return
        earlier = self._latest.get(uid)
        self._latest[uid] = Launched(node, job)
        instance = None if earlier is None else self._find_booting(earlier.node)
        if earlier is not None and instance is not None and self._would_do(instance, earlier.job, job):
            self.world.fail(RanTwice(f"{job.ref} launches {node}, although {earlier.node} is still booting for it"))

    def _find_booting(self, name: str) -> SimInstance | None:
        """An instance that is overdue, or that somebody has cordoned or deleted, is no longer expected."""
        cloud = self.world.machines.cloud
        node = self._nodes.get(name)
        if cloud is None or node is None or self.world.find_node(name) is not None:
            return None
        if node.deleting or node.spec.cordoned or node.status.no_schedule or self.world.watcher.drains.is_blocked(name):
            return None
        return next((each for each in cloud.live_instances if each.request.node == name and each.boots), None)

    def _would_do(self, instance: SimInstance, before: Job, job: Job) -> bool:
        """The job's needs are the same, no other job has taken the instance, and no zone rule speaks against it."""
        if (before.spec.requirements, before.spec.image) != (job.spec.requirements, job.spec.image):
            return False
        watcher = self.world.watcher
        others = [claim for claim in watcher.allocations.values() if claim.uid != job.uid and not claim.service]
        if any(claim.node == instance.request.node for claim in others):
            return False
        bundle = [other for other in watcher.jobs.values() if other.owner == job.owner]
        if not any(other.spec.forbid.same_az == "forbid" for other in bundle):
            return True
        rivals = {other.uid for other in bundle if other.spec.role != job.spec.role}
        nodes = (self._nodes.get(claim.node) for claim in others if claim.uid in rivals)
        zones = {node.spec.zone for node in nodes if node is not None}
        planned = self._nodes[instance.request.node].spec.zone
        return planned is not None and zones.isdisjoint((planned, None))
