"""What must hold of jobs that use the addresses of others."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_references import Place, reference_of
from rmctl.resources.names import Ref, job_key
from rmctl.store import resources
from rmctl.store.db.transaction import Tx

if TYPE_CHECKING:
    from tests.simulation.world import World

PLACED = ("scheduled", "starting", "running")


class PeerLaws:
    """The watcher calls it for each write of a job, and for each start."""

    def __init__(self, world: World) -> None:
        self._world = world

    def written(self, before: Job | None, job: Job) -> None:
        """An address is replaced, but never taken away."""
        if before is None or before.generation == job.generation:
            return
        for key, places in job.spec.peers.items():
            if not places and before.spec.peers.get(key):
                self._world.fail(f"{job.ref} has lost the address of {key}")

    def forking(self, command: StartJob) -> None:
        left = [text for _, text in command.spec.texts_with_references() if "${job." in text]
        if left:
            self._world.fail(f"{command.instance} starts with {left[0]}")

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """In the end every job uses the present addresses, and waits only for jobs without a place.

        The jobs of a broken bundle stay as they are: a restart would end them for good.
        """
        for job in resources.list_all(tx, "job"):
            if job.spec.placing_stopped:
                continue
            for key, places in job.spec.peers.items():
                self._world.counts["peers"] += 1
                if not places and any(_is_placed(tx, job, key)):
                    yield f"{job.ref} waits for {key}, which has a place"
                yield from (f"{job.ref} uses {place.job} at {place.node}" for place in places if _moved(tx, job, place))
            if "peers" in job.spec.files:
                yield from self._old_files(job)

    def _old_files(self, job: Job) -> Iterator[str]:
        """The instance that runs has the present addresses in its files."""
        listed = [place for key, places in job.spec.peers.items() if key.endswith(".all") for place in places]
        text = "".join(f"{place.address}:{place.port}," for place in listed)
        for node in self._world.nodes:
            for process in node.machine.alive():
                if process.facts.uid == job.uid and any(file.text != text for file in process.command.files):
                    yield f"{process.facts.id} has {process.command.files[0].text} in its file, and not {text}"


def _is_placed(tx: Tx, job: Job, key: str) -> Iterator[bool]:
    reference = reference_of(key)
    for role in ("primary", "backup") if reference.bundle else (job.spec.role,):
        name = f"{reference.bundle or job.spec.bundle}.{role}.{reference.job}"
        found = resources.find(tx, Ref("job", name, job.project))
        yield found is not None and not found.deleting and found.status.phase in PLACED


def _moved(tx: Tx, job: Job, place: Place) -> bool:
    """Whether a job that has a place is not where another one looks for it."""
    key = job_key(place.job)
    found = None if key is None else resources.find(tx, Ref("job", key.wire, job.project))
    return bool(
        place.node and found and not found.deleting and found.status.phase in PLACED and found.status.node != place.node
    )
