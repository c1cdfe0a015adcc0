"""An episode in which a node stops matching a job's selector, and its law."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import Reserved, ResourceWritten
from tests.simulation import stories
from tests.simulation.laws import Laws

if TYPE_CHECKING:
    from tests.simulation.workloads.everything_mix import EverythingMix
    from tests.simulation.world import World

SLOW = "slow"
"""The label of the nodes that `node_selector` excludes."""


def node_selector(mix: EverythingMix) -> None:
    """The node of a running `web` stops matching its selector, and may match again later."""
    mix.web["nodeSelector"] = mix.pick(f"!{SLOW}", f"{SLOW}!=yes")

    def label(name: str, labels: dict[str, str]) -> None:
        def write(tx: Tx) -> None:
            if (node := resources.by_name(tx, Node, name)) is not None:
                others = {key: value for key, value in node.labels.items() if key != SLOW}
                resources.replace(tx, node, labels=others | labels)

        stories.write(mix.world, write)

    def opening() -> None:
        if (running := mix.pick_process(entry="web")) is not None:
            label(running[0].name, {SLOW: "yes"})
            if mix.pick(True, False):
                mix.later(lambda: label(running[0].name, {}), seconds=mix.pick(10.0, 40.0))

    mix.openings.append(opening)


class SelectorLaws(Laws):
    """A job is not placed on an excluded node, unless it was only paused there."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._excluded: set[str] = set()
        self._seen: set[str] = set()
        self._paused: set[str] = set()

    def notified(self, note: object) -> None:
        match note:
            case ResourceWritten(resource=Node() as node):
                (self._excluded.add if SLOW in node.labels else self._excluded.discard)(node.name)
            case ResourceWritten(resource=Job() as job) if job.status.resuming:
                self._paused.add(job.uid)
            case Reserved(allocation=allocation) if allocation.id not in self._seen:
                self._seen.add(allocation.id)
                job = self.world.watcher.jobs.get(allocation.uid)
                if job is not None and job.spec.node_selector and self._excluded:
                    self.world.counts["placements beside an excluded node"] += 1
                    if allocation.node in self._excluded and job.uid not in self._paused:
                        self.world.fail(f"{job.ref} is placed on {allocation.node}, which its selector excludes")
            case _:
                pass
