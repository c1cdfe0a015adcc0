"""What a user may rely on, judged by the machines and without the table of disruption rules."""

from __future__ import annotations

from collections.abc import Iterator

from tests.explore.attempts import Attempt
from tests.explore.scene import ELASTIC_POOL, Scene
from tests.simulation.traffic.failover_laws import active_role

# After every event


def protection_holds(scene: Scene) -> Iterator[str]:
    """A protected process is stopped only once it has been replaced, or its database has failed."""
    for attempt in scene.attempts.stopped:
        if attempt.is_protected and not attempt.is_replaced and not _has_lost_database(scene, attempt):
            yield f"{attempt} was stopped"


def _has_lost_database(scene: Scene, client: Attempt) -> bool:
    databases = _list_databases(scene, client)
    return bool(databases) and (databases[-1].outcome == "failed" or databases[-1].is_replaced)


def _list_databases(scene: Scene, client: Attempt) -> list[Attempt]:
    """Return the database's attempts at the address that the client was started with."""
    address = client.process.command.spec.env.get("DB")
    nodes = {node.name for node in scene.nodes if node.inventory.address == address}
    return [attempt for attempt in scene.attempts.all if attempt.entry == "db" and attempt.node in nodes]


def one_replica_stays_ready(scene: Scene) -> Iterator[str]:
    """The last ready process of a replicated service is stopped only once it has been replaced."""
    for attempt in scene.attempts.stopped:
        if attempt.was_last_ready and not attempt.is_replaced and len(scene.wanted_jobs) > 1:
            yield f"{attempt} was stopped"


def failed_version_does_not_spread(scene: Scene) -> Iterator[str]:
    """A version that is known to crash is not given to a job that has a good one."""
    for attempt in scene.attempts.started:
        earlier = scene.attempts.before(attempt)
        if not earlier or not attempt.version.startswith("crash"):
            continue
        old = earlier[-1]
        tries = (each for each in earlier if each.version == attempt.version)
        is_retried = any(each.restarted_at != attempt.restarted_at for each in tries)  # after a fallback, on request
        if old.version.startswith("good") and attempt.version in old.known_failures and not is_retried:
            yield f"{attempt} was started after {old.version}"


def hold_runs_once(scene: Scene) -> Iterator[str]:
    """A job with `hold` never runs twice, until the user applies another `onDisconnect`."""
    for attempt in scene.attempts.started:
        if scene.intent.holds and attempt.started_beside:
            yield f"{attempt} was started beside {attempt.started_beside[0]}"


def work_is_not_killed(scene: Scene) -> Iterator[str]:
    """Finite work is stopped only once it has been replaced, or a member of its gang has failed."""
    for attempt in scene.attempts.stopped:
        is_gang_broken = attempt.process.command.spec.gang_size and _has_failed(scene, attempt)
        if not attempt.is_replaced and not is_gang_broken:
            yield f"{attempt} was stopped"


def _has_failed(scene: Scene, attempt: Attempt) -> bool:
    """Whether any process of this entry and version has failed."""
    failures = ((each.entry, each.version) for each in scene.attempts.all if each.outcome == "failed")
    return (attempt.entry, attempt.version) in failures


def work_is_not_repeated(scene: Scene) -> Iterator[str]:
    """Work runs again only if it may be retried, and it has failed or its node is out of reach."""
    for attempt in scene.attempts.started:
        for old in scene.attempts.before(attempt):
            needs_retry = old.outcome == "failed" or old.is_replaced
            if old.version == attempt.version and not (needs_retry and _may_retry(old)):
                yield f"{attempt} was started, although its attempt on {old.node} is {old.outcome}"


def _may_retry(attempt: Attempt) -> bool:
    return attempt.process.command.spec.requirements.on_runtime_failure != "drop"


def launches_are_bounded(scene: Scene) -> Iterator[str]:
    """Beyond its spares, a pool launches `machinesPerJobPerHour` instances per version, and one per outage or move."""
    world = scene.world
    per_version = ELASTIC_POOL["limits"]["machinesPerJobPerHour"]
    versions = scene.bundle.generation + len(scene.jobs) - len(scene.names)
    allowed = scene.fleet.spares + per_version * versions + scene.displacements
    if (launched := len(world.machines.cloud.instances)) > allowed:
        yield f"{launched} instances were launched, but only {allowed} are accounted for"


# Once the fleet has healed


def service_returns(scene: Scene) -> Iterator[str]:
    """A job ends up with one ready process, unless it has started a bad version or was down when one arrived."""
    for job in scene.wanted_jobs:
        latest = [attempt for attempt in scene.attempts.all if attempt.job == job][-1]
        has_good = latest.version.startswith("good") and job not in scene.intent.down_at_release
        if (has_good or scene.version.startswith("good")) and (count := len(scene.attempts.ready(job))) != 1:
            yield f"{job} has {count} ready processes"


def good_version_arrives(scene: Scene) -> Iterator[str]:
    """A version that never crashes reaches every job that is not protected."""
    jobs = {job for job in scene.wanted_jobs if job.startswith("app.")} - scene.intent.protected
    for attempt in scene.attempts.running():
        if scene.is_version_sound and attempt.job in jobs and attempt.version != scene.version:
            yield f"{attempt} has not been updated to {scene.version}"


def addresses_are_current(scene: Scene) -> Iterator[str]:
    """A running client has the address at which its database is running."""
    for client in scene.attempts.ready(scene.names[0]):
        if not any(database.process.is_ready for database in _list_databases(scene, client)):
            yield f"{client} uses {client.process.command.spec.env['DB']}"


def removed_backup_serves(scene: Scene) -> Iterator[str]:
    """A backup that is removed while it serves stays active until the primary is ready with the new version."""
    roles = {attempt.process.command.spec.role for attempt in scene.attempts.ready()}
    if scene.intent.version_on_trial == scene.version and roles and active_role(scene.bundle) not in roles:
        yield f"the {active_role(scene.bundle)} is active and down"


def work_completes(scene: Scene) -> Iterator[str]:
    """Work that has not crashed, or may be retried, ends with exit code 0 and is reported as completed."""
    for name, job in scene.jobs.items():
        attempts = [attempt for attempt in scene.attempts.all if attempt.job == name]
        if any(_has_failed(scene, attempt) for attempt in attempts) and not _may_retry(attempts[-1]):
            continue
        total = 1 if job.spec.tasks is None else job.spec.tasks.total
        succeeded = len({attempt.task for attempt in attempts if attempt.outcome == "succeeded"})
        if job.status.phase != "completed" or succeeded < total:
            yield f"{name} is {job.status.phase}, and {succeeded} of {total} exited with 0"
