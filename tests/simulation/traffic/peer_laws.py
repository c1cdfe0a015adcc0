"""Invariants of jobs that reference other jobs' addresses."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import Place, reference_of
from rmctl.resources.names import Ref, job_key
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation.traffic.failover_laws import active_role

if TYPE_CHECKING:
    from tests.simulation.world import World

PLACED = ("scheduled", "starting", "running")


class PeerLaws:
    """The watcher reports every job write and every start."""

    def __init__(self, world: World) -> None:
        self._world = world

    def written(self, before: Job | None, job: Job) -> None:
        """An address may be replaced, but is never removed."""
        if before is None or before.generation == job.generation:
            return
        for key, endpoints in job.spec.peers.items():
            if not endpoints and before.spec.peers.get(key):
                self._world.fail(f"{job.ref} has lost the address of {key}")

    def forking(self, command: StartJob) -> None:
        unresolved = [text for _, text in command.spec.texts_with_references() if "${job." in text]
        if unresolved:
            self._world.fail(f"{command.instance} starts with {unresolved[0]}")

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """Eventually every job uses current addresses, and is waiting only for peers that have no node.

        A broken bundle's jobs are exempt, because a restart would stop them permanently.
        """
        for job in resources.list_all(tx, "job"):
            if job.spec.placing_stopped:
                continue
            for key, places in job.spec.peers.items():
                self._world.counts["peers"] += 1
                roles = {used.role for place in places if (used := job_key(place.job))}
                if _is_placed(tx, job, key) and roles != {role := _role_used(tx, job, key)}:
                    yield f"{job.ref} has {places} for {key}, which has been placed in the {role} replica"
                yield from (f"{job.ref} uses {place.job} at {place.node}" for place in places if _moved(tx, job, place))
            if "peers" in job.spec.files:
                yield from self._old_files(job)

    def _old_files(self, job: Job) -> Iterator[str]:
        """The running instance's files contain the current addresses."""
        listed = [place for key, places in job.spec.peers.items() if key.endswith(".all") for place in places]
        text = "".join(f"{place.address}:{place.port}," for place in listed)
        for node in self._world.nodes:
            for process in node.machine.alive():
                if process.facts.uid == job.uid and any(file.text != text for file in process.command.files):
                    yield f"{process.facts.id} has {process.command.files[0].text} in its file, expected {text}"


def _is_placed(tx: Tx, job: Job, key: str) -> bool:
    reference = reference_of(key)
    name = f"{reference.bundle or job.spec.bundle}.{_role_used(tx, job, key)}.{reference.job}"
    peer = resources.find(tx, Ref("job", name, job.project))
    return peer is not None and not peer.deleting and peer.status.phase in PLACED


def _role_used(tx: Tx, job: Job, key: str) -> str:
    """A reference leads to the job's own replica, or to the active one of the bundle that it names."""
    bundle = reference_of(key).bundle
    return active_role(resources.find(tx, Ref("bundle", bundle, job.project))) if bundle else job.spec.role


def _moved(tx: Tx, job: Job, place: Place) -> bool:
    """Whether the peer is now placed on a different node than the one that `job` has recorded."""
    key = job_key(place.job)
    peer = None if key is None else resources.find(tx, Ref("job", key.wire, job.project))
    return bool(
        place.node and peer and not peer.deleting and peer.status.phase in PLACED and peer.status.node != place.node
    )
