"""What must hold of spares: a pool never orders one too many, and never ends one that has had a job."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from rmctl.controllers.kinds.node.machine import is_ordered
from rmctl.resources import conditions
from rmctl.resources.kinds.drain import Drain
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.spare_pool import SparePool
from rmctl.resources.resource import Resource
from rmctl.store import resources
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

if TYPE_CHECKING:
    from tests.simulation.world import World

REOPENED_SECONDS = 10.0
"""So long after it was opened again, a pass may not have seen that a spare counts."""
UNSETTLED = frozenset({"Provisioning", "BackingOff"})


class SpareLaws:
    """The watcher calls it for each write, in the order of the writes."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._target = 0
        self._nodes: dict[str, Node] = {}
        self._reopened: dict[str, float] = {}

    def written(self, resource: Resource[Any, Any]) -> None:
        match resource:
            case SparePool():
                self._target = resource.spec.target_count
            case Node():
                before = self._nodes.get(resource.name)
                is_new = before is None or before.uid != resource.uid
                if before is not None and not is_new and not self._counts(before) and self._counts(resource):
                    self._reopened[resource.name] = self._world.scheduler.monotonic
                self._nodes[resource.name] = resource
                if is_new and resource.spec.spare is not None and is_ordered(resource):
                    self._ordered(resource)
            case Drain(spec=spec) if spec.reason.endswith(("too many in pool local", "spare-pool/local is deleted")):
                node = self._nodes.get(resource.name)
                if node is not None and not node.is_spare:
                    self._world.fail(f"{node.ref} is ended as a spare, and has had a job")
            case _:
                pass

    def deleted(self, node: Node) -> None:
        self._nodes.pop(node.name, None)
        self._reopened.pop(node.name, None)

    def _ordered(self, node: Node) -> None:
        self._world.counts["spares"] += 1
        now = self._world.scheduler.monotonic
        since = {name: at for name, at in self._reopened.items() if now < at + REOPENED_SECONDS}
        closed = self._world.watcher.drains.closed
        ready = [one.name for one in self._nodes.values() if self._counts(one) and one.name not in since]
        ready = [name for name in ready if not closed(name)]
        if len(ready) > self._target:
            self._world.fail(f"{node.ref} is ordered for a target of {self._target}, which makes {sorted(ready)}")

    @staticmethod
    def _counts(node: Node) -> bool:
        open_ = not (node.spec.cordoned or node.deleting or node.status.terminate)
        return node.is_spare and open_ and node.status.phase not in ("lost", "terminated")

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """Every spare pool has its target, or a reason that needs somebody. It backs off only while stock is short."""
        cloud = self._world.machines.cloud
        unsettled = UNSETTLED - {"BackingOff"} if cloud and (cloud.full or cloud.refused_types) else UNSETTLED
        for spares in resources.list_all(tx, "spare-pool"):
            ready = conditions.find(spares.status.conditions, "Ready")
            if ready is None or ready.reason in unsettled:
                yield f"{spares.ref} is not settled: {ready}"
            elif ready.status == "True":
                nodes = [one for one in resources.list_all(tx, "node") if isinstance(one, Node) and self._counts(one)]
                free = [one.name for one in nodes if not ledger.block_rows(tx, one.name)]
                if len(free) != spares.spec.target_count:
                    yield f"{spares.ref} wants {spares.spec.target_count} spares, and has {free}"
