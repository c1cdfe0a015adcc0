"""Invariants of the verdict on health: it hides no lasting problem, and everything that shows it agrees."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from rmctl.api.http.presentation import as_shown
from rmctl.api.http.resources import lists
from rmctl.cli.views import wire
from rmctl.controllers.fleet.status_index import StatusIndex
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, bundle_of
from rmctl.resources.registry import BY_NAME
from rmctl.resources.status.health import health_of
from rmctl.store import listing, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.notifications import NodeReported, ResourceWritten

if TYPE_CHECKING:
    from tests.simulation.world import World

MIN_RECOVERY_SECONDS = 4.9
COMPARE_EVERY = 60
"""How many periodic checks pass between two comparisons, apart from the one that follows a server start."""
KINDS = ("node", "job", "bundle", "node-service")


class HealthLaws:
    def __init__(self, world: World) -> None:
        self._world = world
        self._heard_at: dict[str, float] = {}
        self._failures: dict[str, int] = {}
        self._looping: dict[str, Job] = {}
        """The jobs that have failed repeatedly, and have not stayed up since."""
        self._compared_boot: float | None = None
        self._checks = 0

    def follow(self, notes: Sequence[object]) -> None:
        for note in notes:
            match note:
                case NodeReported(facts=facts) if facts.connected:
                    self._heard_at[facts.node] = self._world.scheduler.monotonic
                case ResourceWritten(resource=Job() as job):
                    self._job_written(job)
                case ResourceWritten(resource=Bundle() as bundle, before=before) if (
                    before is not None and before.status != bundle.status
                ):
                    self._bundle_written(bundle)
                case _:
                    pass

    def _job_written(self, job: Job) -> None:
        """A job that keeps crashing is neither healthy nor merely starting until an instance has stayed up."""
        status, health = job.status, health_of(job)
        failures, before = status.consecutive_failures, self._failures.get(job.uid, 0)
        self._failures[job.uid] = failures
        was_looping = self._looping.pop(job.uid, None) is not None
        if failures < 2 or not (was_looping or failures > before) or job.spec.tasks or self._world.counts["jumps"]:
            return
        if health.status == "True":
            with self._world.committed() as tx:
                uptime = None if status.started_at is None else tx.now - status.started_at
            if uptime is not None and uptime < MIN_RECOVERY_SECONDS and health.reason == "Running":
                self._world.fail(f"{job.ref} is called healthy {uptime:.1f} s after {failures} consecutive failures")
            return
        self._looping[job.uid] = job

    def _bundle_written(self, bundle: Bundle) -> None:
        health, halt = health_of(bundle), bundle.status.rollout.halt
        if halt is not None and health.status == "True":
            self._world.fail(f"{bundle.ref} is called {health.reason}, but its rollout has halted: {halt.message}")
        members = {name for entry in bundle.spec.jobs for name in entry.members} if health.status == "True" else ()
        for job in self._looping.values():
            is_member = job.owner == bundle.uid and job.spec.job_name in members and job.spec.role == "primary"
            if is_member and not job.spec.is_cron and health_of(job).reason == "CrashLooping":
                self._world.fail(f"{bundle.ref} is called healthy, but {job.ref} is crash looping")

    def check(self) -> None:
        """Called every few seconds."""
        server = self._world.server
        self._checks += 1
        if server is None or (server.booted_at == self._compared_boot and self._checks % COMPARE_EVERY):
            return
        self._compared_boot = server.booted_at
        with self._world.committed() as tx:
            verdicts = self._verdicts(tx)
        if self._world.cluster is not None:  # another server may have heard from the node
            return
        unheard = {name for name, at in self._heard_at.items() if at < server.booted_at}
        running = [job for job in self._world.watcher.jobs.values() if job.status.phase == "running"]
        jobs = [job.ref for job in running if job.status.node in unheard and job.spec.tasks is None]
        bundles = [bundle_of(job.ref) for job in running if job.ref in jobs and not job.spec.node_service]
        for ref in (*(Ref("node", name) for name in sorted(unheard)), *jobs, *bundles):
            if verdicts.get(ref) == "True":
                self._world.fail(f"{ref} is called healthy, but {sorted(unheard)} have not reconnected")

    def _verdicts(self, tx: Tx) -> dict[Ref, str]:
        """Return each resource's status, once the index, the presenters and the CLI are found to agree on it."""
        index, statuses = StatusIndex().read(tx), {}
        for kind in KINDS:
            documents = lists.documents(tx, BY_NAME[kind], listing.list_rows(tx, kind))
            by_uid = {document["metadata"]["uid"]: document for document in documents}
            for resource in as_shown(tx, resources.list_all(tx, kind)):
                shown = (health_of(resource), index.by_uid[resource.uid].health, wire.ready(by_uid[resource.uid]))
                if len({health._replace(message="") for health in shown}) > 1:
                    self._world.fail(f"the verdicts on {resource.ref} differ: {shown}")
                statuses[resource.ref] = shown[0].status
        return statuses
