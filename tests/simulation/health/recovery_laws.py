"""After healing, every acknowledged spec is stored, and each job runs once or has a lasting reason not to."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from rmctl.resources import conditions
from rmctl.resources.canonical_json import canonical
from rmctl.resources.kinds.job import Job
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.simulation.model.machine import always_exits, lacks_image_or_secret
from tests.simulation.promises import DataLost, FalseGreen, Harm, LimitPassed, NotServing, RanTwice

if TYPE_CHECKING:
    from tests.simulation.world import World

STABLE_REASONS = frozenset(
    {"WaitingForReservation", "Running", "Completed", "Dormant", "NoFit", "Queued", "Dropped", "Broken", "Scheduled"}
) | {"Cancelled"}
"""Ready reasons that a job may keep indefinitely."""
RESTARTING_REASONS = frozenset({"Starting", "Recovering", "JobNotReady", "CrashLooping", "NoFit"})
"""Additional reasons allowed for a job that keeps exiting."""
MISSING_INPUT_REASONS = frozenset({"NoImage", "NoSecret", "DataLost", "WaitingForVolume"})
"""A paused or halted rollout can leave a job on a version that cannot start. Volumes are lost with their instance."""
NO_SERVER = NotServing("there is no server")


def lost_specs(world: World, tx: Tx) -> Iterator[Harm]:
    """Call this only while no write is in progress."""
    stored = {bundle.name: bundle for bundle in resources.list_all(tx, "bundle")}
    for name, wanted in world.client.acknowledged.items():
        bundle = stored.get(name)
        actual = None if bundle is None or bundle.deleting else canonical(bundle.document)
        if actual != wanted:
            yield DataLost(f"bundle/{name}: acknowledged {wanted}, stored {actual}")


def job_problems(world: World, tx: Tx) -> Iterator[str | Harm]:
    alive = {process.facts.id: process.facts.uid for process in world.processes()}
    jobs = {job.uid: job for job in resources.list_all(tx, "job")}
    for job in jobs.values():
        if not any(laws.explains(job) for laws in world.feature_laws):
            running = [instance for instance, uid in alive.items() if uid == job.uid]
            yield from _compare(world, job, running)
    yield from (LimitPassed(f"{instance} runs without a job") for instance, uid in alive.items() if uid not in jobs)


def _compare(world: World, job: Job, running: list[str]) -> Iterator[str | Harm]:
    ready = conditions.find(job.status.conditions, "Ready")
    if ready is None:
        return
    nodes = {node.name for node in world.nodes}
    steady = not always_exits(job.spec)
    if ready.reason == "Starting" and not all(job.spec.peers.values()) and not running:
        return  # PeerLaws checks that it is waiting for a missing address
    if lacks_image_or_secret(job.spec) and not running and ready.reason in {"Starting", *MISSING_INPUT_REASONS}:
        return
    if ready.reason == "DataLost" and not running and job.status.data_node not in nodes:
        return  # IdleLaws checks why the node is gone
    is_kept = job.status.kept or ready.reason == "NoFit"  # an old instance need not be ready if its update fits nowhere
    if is_kept and job.status.deferred is not None and running == [job.status.instance_id]:
        return  # DisruptionLaws checks the reason
    if ready.reason not in STABLE_REASONS and (steady or ready.reason not in RESTARTING_REASONS):
        text = f"{job.ref} is {ready.reason}: {ready.message}"
        is_served = any(process.is_ready for process in world.processes() if process.facts.uid == job.uid)
        yield NotServing(text) if job.spec.active and not is_served else text
    wanted = [job.status.instance_id] if ready.reason == "Running" else []
    if running != wanted and (steady or len(running) > 1):
        text = f"{job.ref} is {ready.reason}: expected {wanted} to be running, found {running}"
        if not running:
            yield FalseGreen(text)
        elif len(running) > 1 and job.status.move is None and job.spec.tasks is None:
            yield RanTwice(text)
        else:
            yield text
