"""Decides when two histories have led to the same state, ignoring times, IDs and counters."""

from __future__ import annotations

from hashlib import blake2b

from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.volume import Volume
from tests.explore.attempts import Attempt
from tests.explore.scene import Scene
from tests.simulation.traffic.failover_laws import active_role

HISTORY_FIELDS = {
    "last_exit",
    "migration",
    "moves_made",
    "placed_with",
    "planned_at",
    "plans",
    "proof_started_at",
    "proven_version",
    "restarted_at",
}
"""For every other field of a job's status, the state includes whether it is set."""


def fingerprint(scene: Scene) -> bytes:
    world, intent = scene.world, scene.intent
    latest = {(attempt.job, attempt.task): attempt for attempt in scene.attempts.all}
    attempts = {*latest.values(), *scene.attempts.running(), *(each for each in scene.attempts.all if each.is_cut_off)}
    parts = [
        _of_bundle(scene),
        (intent.holds, intent.version_on_trial == scene.version),
        [sorted(names) for names in (intent.protected, intent.paused, intent.drained, intent.removed)],
        *(_of_job(scene, job) for job in scene.jobs.values()),
        *(_of_attempt(scene, attempt) for attempt in attempts),
        *(_of_volume(volume) for volume in world.data_laws.volumes.values()),
        *(_of_absent_node(scene, node.name) for node in world.nodes if not node.link.open),
        sorted(world.watcher.spares.unused()),
    ]
    return blake2b("".join(sorted(map(repr, parts))).encode(), digest_size=12).digest()


def _of_bundle(scene: Scene) -> tuple:
    bundle, rollout = scene.bundle, scene.bundle.status.rollout
    spec = (_of_version(scene, scene.version), scene.entry.get("onDisconnect"), bundle.generation > 1)
    progress = (rollout.phase, rollout.updated, rollout.halt and rollout.halt.reason)
    return spec, progress, scene.is_version_sound, active_role(bundle)


def _of_job(scene: Scene, job: Job) -> tuple:
    status = job.status
    return (
        (job.name, _of_version(scene, job.spec.parameters["version"]), job.spec.on_disconnect, job.deleting),
        (status.phase, status.node, sorted((each.type, each.reason) for each in status.conditions)),
        [name for name, value in status if value and name not in HISTORY_FIELDS],
        status.deferred and (status.deferred.cause, status.deferred.reason),
        status.move and status.move.phase,
        job.name in scene.intent.down_at_release and not scene.version.startswith("good"),
    )


def _of_attempt(scene: Scene, attempt: Attempt) -> tuple:
    return (
        (attempt.job, attempt.task, attempt.node, _of_version(scene, attempt.version)),
        (attempt.outcome, attempt.process.is_ready, attempt.is_protected, attempt.is_replaced),
        attempt.process.command.spec.env,
    )


def _of_volume(volume: Volume) -> tuple:
    operation = volume.status.operation
    return volume.name, volume.node, operation and (operation.action, operation.phase)


def _of_absent_node(scene: Scene, name: str) -> tuple:
    node = scene.world.node(name)
    has_met_server = node.arrivals[-1][0] > scene.world.server.booted_at
    return name, scene.world.watcher.is_lost(name), has_met_server, node.machine.boot > 1


def _of_version(scene: Scene, version: str) -> tuple[str, bool]:
    return version.partition("-")[0], version == scene.version
