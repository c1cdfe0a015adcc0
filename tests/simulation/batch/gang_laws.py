"""Invariants of gangs: each is placed whole, and never mixes attempts on connected nodes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from rmctl.controllers.kinds.job.core.instances import parse_id
from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources import conditions
from rmctl.resources.kinds.job import Job
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import Reserved
from tests.simulation.disruptions.disruption_laws import same_group
from tests.simulation.laws import Laws
from tests.simulation.promises import RanTwice

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.world import World


class GangLaws(Laws):
    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._sizes: dict[str, int] = {}
        """The size of the gang that each member's allocation was made for."""
        self._placed: Counter[tuple[str, int, int]] = Counter()
        """The new allocations of the current commit, by bundle, attempt and gang size."""
        self._abandoned: set[str] = set()
        """The instances that were on a lost node when their gang was placed again."""

    def notified(self, note: object) -> None:
        job = self.world.watcher.jobs.get(note.allocation.uid) if isinstance(note, Reserved) else None
        if job is not None and job.spec.gang_size is not None and note.allocation.id not in self._sizes:
            self._sizes[note.allocation.id] = job.spec.gang_size
            self._placed[job.spec.bundle, parse_id(note.allocation.id).attempt, job.spec.gang_size] += 1
            lost = (
                node for node in self.world.nodes if node.connected_for() < 1 or self.world.watcher.is_lost(node.name)
            )
            self._abandoned.update(instance for node in lost for instance in node.machine.processes)

    def committed(self, notes: Sequence[object]) -> None:
        placed, self._placed = self._placed, Counter()
        for (bundle, attempt, size), count in placed.items():
            self.world.counts["gangs placed"] += 1
            if count != size:
                self.world.fail(f"attempt {attempt} of the gang in {bundle} was placed with {count} of {size} members")

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        if command.spec.gang_size is None:
            return
        for node in self.world.nodes:
            for other in node.machine.alive():
                spec = other.command.spec
                is_member = (spec.bundle, spec.entry) == (command.spec.bundle, command.spec.entry)
                is_excused = self._abandoned & {other.facts.id, command.instance}
                if is_member and other.facts.attempt != command.attempt and not is_excused:
                    text = f"{command.instance} starts while {other.facts.id} is running on {node.name}"
                    self.world.fail(RanTwice(text))

    def explains(self, job: Job) -> bool:
        """A member may wait for another one that is stopped, unschedulable or queued."""
        others = (other for other in self.world.watcher.jobs.values() if same_group(job, other))
        return _reason(job) == "WaitingForGang" and any(
            _reason(other) in ("Dormant", "NoFit", "Queued") for other in others
        )

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """A gang that is not running holds no capacity."""
        for claim in self.world.watcher.allocations.values():
            job = self.world.watcher.jobs.get(claim.uid)
            if job is not None and job.spec.gang_size is not None and job.status.phase != "running":
                yield f"{job.ref} is {job.status.phase}, but holds {claim.id}"


def _reason(job: Job) -> str:
    ready = conditions.find(job.status.conditions, "Ready")
    return "" if ready is None else ready.reason
