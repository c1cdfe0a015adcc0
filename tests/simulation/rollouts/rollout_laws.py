"""Invariants of rollouts: which jobs may receive a new version, and which image digest they start with."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources import conditions
from rmctl.resources.canonical_json import canonical
from rmctl.resources.kinds.bundle import Bundle, BundleSpec
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.job_entry import Container, JobEntry
from rmctl.resources.kinds.job_fields.protection import protection_of
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.names import Ref, job_display_name
from rmctl.resources.records.effect import EffectRecord
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.specs import generations, undo_guards
from tests.simulation.batch.dependency_laws import is_waiting_for_job
from tests.simulation.disruptions.disruption_laws import same_group
from tests.simulation.promises import WrongStop
from tests.simulation.rollouts.versions import can_expand, has_version
from tests.simulation.traffic.failover_laws import active_role

if TYPE_CHECKING:
    from tests.simulation.world import World

Owner = Bundle | NodeService
ROUNDING_SECONDS = 0.002


@dataclass(frozen=True)
class Release:
    """Records that a job with a ready instance received a new version."""

    version: str
    ports: tuple[str, ...]
    """The entry's host ports. `version` leaves them out, because each member has its own."""
    generation: int
    """The owner's generation."""
    at: float


def version_of(spec: JobSpec) -> str:
    """Changes with the process and file contents, but not with a restart, an address or a node service's node."""
    plain = spec.model_copy(update={"restarted_at": None, "node": None, "files": {}, "member": 1})
    ports = plain.requirements.model_copy(update={"required_host_ports": ()})
    process = run_fingerprint(plain.model_copy(update={"requirements": ports}))
    return canonical({"process": process, "files": {path: file.digest for path, file in spec.files.items()}})


class RolloutLaws:
    def __init__(self, world: World) -> None:
        self._world = world
        self._releases: dict[str, Release] = {}
        self._first_released_at: dict[tuple[object, ...], float] = {}
        """By group and version. A job that is down, or is created during the rollout, can be the first batch too."""
        self._ready: set[str] = set()
        """Jobs whose latest status is ready on their current version."""
        self._replaced: set[tuple[object, ...]] = set()
        """Each group's earlier versions. A job whose `after` keeps it down may return to one during a halt."""
        self._released_now: list[Job] = []
        self._stopped_now: list[Job] = []
        self._owners_before: dict[str, Owner] = {}
        """The previous state of each owner that the current commit writes."""
        self._pins: dict[tuple[object, ...], str] = {}
        self._earlier_pins: dict[tuple[object, ...], set[str]] = defaultdict(set)

    def owner_written(self, before: Owner | None, owner: Owner) -> None:
        if before is None:
            return
        self._owners_before.setdefault(owner.uid, before)
        old, new = before.status.rollout, owner.status.rollout
        if new.halt is not None and old.halt is None:
            self._world.counts[f"rollouts halted as {new.halt.reason}"] += 1
        if new.is_paused and not old.is_paused:
            self._world.counts["rollouts paused"] += 1

    def job_written(self, before: Job | None, job: Job) -> None:
        owner = self._world.watcher.owners.get(job.owner or "")
        if owner is None:
            return
        if before is None:
            self._created(job)
            return
        if before.generation == job.generation:
            self._check_superseded(owner, before, job)
            (self._ready.add if _is_ready_with_spec(job) else self._ready.discard)(job.uid)
            return
        version = version_of(job.spec)
        if version == version_of(before.spec):
            return
        if job.spec.is_over(self._world.scheduler.now + ROUNDING_SECONDS):
            return  # the version never runs, which EndTimeLaws checks
        if owner.status.rollout.is_active and self._is_fallback(owner, job):
            self._fell_back(before, job)
            return
        is_stranded = bool(before.spec.after) and not before.status.dependencies_met
        falls_back = is_stranded and _group_version(job, version) in self._replaced
        self._replaced.add(_group_version(before, version_of(before.spec)))
        if not self._is_gang_resized(before, job) and not falls_back:
            self._released_now.append(job)
        self._releases.pop(job.uid, None)
        self._first_released_at.setdefault(_group_version(job, version), self._world.scheduler.now)
        self._ready.discard(job.uid)
        if before.status.phase == "stopping":
            return  # the stop was recorded earlier, and DisruptionLaws has judged it
        if before.status.phase == "pending":
            return  # its node is lost, and the version may be what lets it start elsewhere. StopLaws guards its process
        if self._world.readiness.is_serving(before) and _is_service(before) and _is_service(job):
            self._check_batch(owner, job, version)
            self._releases[job.uid] = Release(
                version, _ports_of(owner, job), owner.generation, self._world.scheduler.now
            )

    def _is_fallback(self, owner: Owner, job: Job) -> bool:
        """The owner's status is written after its jobs."""
        with self._world.committed() as tx:
            latest = resources.by_uid(tx, owner.uid)
        return isinstance(latest, Bundle | NodeService) and job.name in latest.status.rollout.fallen_back

    def _fell_back(self, before: Job, job: Job) -> None:
        self._world.counts["fallbacks"] += 1
        self._releases.pop(job.uid, None)
        self._ready.discard(job.uid)
        if before.status.verdict is not None and not before.spec.after:
            self._world.fail(f"{job.ref} falls back, although it has failed for good")
        if before.spec.keeps_data and before.spec.image != job.spec.image and before.status.deferred is None:
            self._world.fail(f"{job.ref} falls back to an older image, which would open the newer one's data")

    def _check_superseded(self, owner: Owner, before: Job, job: Job) -> None:
        """A ready job is not stopped for a version that its bundle has already replaced."""
        permit = job.status.disruption
        if permit is None or permit == before.status.disruption or permit.cause != "update":
            return
        if job.name in owner.status.rollout.fallen_back:
            return
        begins_run = before.status.run_fingerprint != job.status.run_fingerprint
        is_held = job_display_name(job.name) in _held(owner) and _is_service(job) and job.spec.gang_size is None
        is_voluntary = job.spec.restarted_at == before.status.restarted_at and not job.spec.placing_stopped
        if begins_run and is_held and is_voluntary and before.status.move is None:
            self._world.fail(WrongStop(f"{job.ref} is stopped for a version that {owner.ref} has replaced"))
        if begins_run and is_voluntary and before.status.move is None:
            self._stopped_now.append(job)

    def _check_failed_version(self, job: Job) -> None:
        """A ready job is not stopped for a version whose crash on a peer has already halted the rollout."""
        owner = self._world.watcher.owners.get(job.owner or "")
        if not isinstance(owner, Bundle) or owner.spec.update.strategy == "allAtOnce":
            return
        halt = owner.status.rollout.halt
        if halt is None or halt.reason != "Failed" or not _is_service(job) or job.spec.gang_size is not None:
            return
        if self._owners_before.get(owner.uid, owner).status.rollout.halt != halt:
            return
        peers = (other for other in self._world.watcher.jobs.values() if same_group(job, other))
        if any(other.name == halt.job and other.uid != job.uid for other in peers):
            self._world.fail(WrongStop(f"{job.ref} is stopped for a version that has failed on {halt.job}"))

    def _is_gang_resized(self, before: Job, job: Job) -> bool:
        """A change of `count` ignores a halt. A gang that it has resized, or given a new job, is updated as a whole."""
        others = (
            other for other in self._world.watcher.jobs.values() if other.uid != job.uid and same_group(job, other)
        )
        has_new_member = job.spec.gang_size is not None and any(other.deleting for other in others)
        return before.spec.gang_size != job.spec.gang_size or has_new_member

    def _created(self, job: Job) -> None:
        version = version_of(job.spec)
        peers = (other for other in self._world.watcher.jobs.values() if same_group(job, other))
        if not job.spec.node_service and any(version_of(other.spec) != version for other in peers):
            self._first_released_at.setdefault(_group_version(job, version), self._world.scheduler.now)

    def _check_batch(self, owner: Owner, job: Job, version: str) -> None:
        """A ready job receives a version only if its batch is not full and the first batch has passed."""
        self._world.counts["releases"] += 1
        update, now = owner.spec.update, self._world.scheduler.now
        for other in self._world.watcher.jobs.values():  # `_check_superseded` makes it wait for another turn
            if same_group(job, other) and _gives_up_turn(owner, other):
                self._releases.pop(other.uid, None)
        earlier = {
            other.uid: (other, release)
            for other in self._world.watcher.jobs.values()
            if (release := self._releases.get(other.uid)) is not None and release.version == version
            if release.ports == _ports_of(owner, job)
            if same_group(job, other) and _is_service(other) and _is_wanted(owner, other)
            if not other.spec.node_service or self._world.watcher.is_responsive(other.spec.job_name)
            if not other.spec.node_service or other.spec.job_name not in self._world.watcher.terminating
        }.values()
        if owner.status.rollout.promoted and owner.status.observed_generation == owner.generation:
            return
        current = [release for _, release in earlier if release.generation == owner.generation]
        if update.canary and len(current) >= update.canary and not self._is_undo(owner):
            self._world.fail(f"{job.ref} changes after {len(current)} canaries, without a promotion")
        if isinstance(owner, Bundle) and owner.spec.update.strategy == "allAtOnce":
            return
        awaited = (other for other, _ in earlier if not self._is_overtaken_by_restart(other, job))
        if job.spec.role != active_role(owner):  # the active replica keeps serving while it waits for its `after`
            awaited = (other for other in awaited if other.spec.role == job.spec.role or not self._is_gated(other))
        unready = [other.name for other in awaited if other.uid not in self._ready]
        if len(unready) >= update.max_unavailable:
            self._world.fail(f"{job.ref} receives a version with which {unready} are not ready")
        waited = now - self._first_released_at[_group_version(job, version)]
        is_later_batch = any(release.at < now for release in current)
        if is_later_batch and waited < (update.min_ready_seconds or 0) - ROUNDING_SECONDS:
            self._world.fail(f"{job.ref} changes {waited:.1f} s after the first batch, before minReadySeconds")

    def _is_gated(self, job: Job) -> bool:
        deferred = job.status.deferred
        return deferred is not None and deferred.reason == "WaitingForJob" and self._world.readiness.is_serving(job)

    def _is_overtaken_by_restart(self, other: Job, job: Job) -> bool:
        """A restart begins a new rollout, in which a job whose old instance still serves has not had its turn."""
        is_waiting = (other.status.move or other.status.deferred) is not None
        return (
            is_waiting and self._world.readiness.is_serving(other) and other.spec.restarted_at != job.spec.restarted_at
        )

    def _is_undo(self, owner: Owner) -> bool:
        with self._world.committed() as tx:
            return any(old.number == owner.generation and old.repeats for old in generations.of(tx, owner.uid))

    def end_commit(self, commands: list[EffectRecord]) -> None:
        for job in self._released_now:
            self._check_halt(job)
        for job in self._stopped_now:
            self._check_failed_version(job)
        self._stopped_now.clear()
        earlier = dict(self._pins)
        for uid in self._owners_before:
            self._follow_pins(self._world.watcher.owners[uid])
        for command in commands:
            if command.kind in ("StartJob", "PrepareJob"):
                self._check_digest(command, earlier)
        self._released_now.clear()
        self._owners_before.clear()

    def _check_halt(self, job: Job) -> None:
        """A halted rollout releases its version to no existing job."""
        owner = self._world.watcher.owners[job.owner or ""]
        before, after = self._owners_before.get(owner.uid, owner).status.rollout, owner.status.rollout
        if before.halt is not None and after.halt is not None and before.target == after.target:
            self._world.fail(f"{job.ref} receives a new version, although {owner.ref} is halted: {after.halt.message}")
        if before.halt is None or before.target != after.target or after.promoted:
            return
        for other in self._world.watcher.jobs.values():
            if other.owner == owner.uid and other.name == before.halt.job and self._is_stopped(owner, other):
                self._world.fail(f"{job.ref} receives a version that halted {other.ref}, which was only stopped")

    def _is_stopped(self, owner: Owner, job: Job) -> bool:
        has_ended = job.spec.is_over(self._world.scheduler.now + ROUNDING_SECONDS)
        is_finite = job.spec.runs_to_completion or job.spec.schedule is not None
        return not (is_finite or job.spec.active) and _is_wanted(owner, job) and not has_ended

    # Image digests

    def _follow_pins(self, owner: Owner) -> None:
        """A version keeps its digest, and an undo restores a digest that the version has had."""
        if not isinstance(owner, Bundle) or owner.deleting or owner.status.observed_generation != owner.generation:
            return
        entries = {entry.job_name: entry for entry in owner.spec.jobs}
        for pin in owner.status.images:
            key = _pin_key(owner.uid, entries[pin.entry], owner.spec, self._release(owner))
            if pin.restarted_at != owner.spec.restarted_at:
                self._pins.pop(key, None)  # the entry's only job was restarted
            elif pin.digest != self._pins.get(key):
                self._repin(owner, key, pin.digest)

    def _release(self, owner: Bundle) -> str | None:
        """Return the RELEASE variable of the template generation that the bundle has seen."""
        for name, number in owner.status.templates.items():
            with self._world.committed() as tx:
                template = resources.find(tx, Ref("template", name, owner.project))
                for revision in () if template is None else generations.since(tx, template, number)[:1]:
                    return revision.document.get("env", {}).get("RELEASE")
        return None

    def _repin(self, owner: Bundle, key: tuple[object, ...], digest: str | None) -> None:
        known, before = self._earlier_pins[key], self._owners_before[owner.uid]
        if key in self._pins and before.status.observed_generation == owner.generation:
            self._world.fail(f"{owner.ref} had pinned {self._pins[key]}, and now has {digest}")
        if known and digest not in known and self._is_undo(owner):
            self._world.fail(f"{owner.ref} is undone to {digest}, and that version ran {sorted(known)}")
        if digest is None:
            del self._pins[key]
        else:
            self._pins[key] = digest
            known.add(digest)

    def _check_digest(self, command: EffectRecord, earlier: dict[tuple[object, ...], str]) -> None:
        """Starts use the pinned digest. Reapplying an old spec removes its pin, whereas an undo does not."""
        job = self._world.watcher.jobs.get(command.uid)
        if job is None or job.spec.image is None or command.generation != job.generation:
            return
        spec = job.spec
        if job.status.kept_generation is not None and command.request["instance"] == job.status.instance_id:
            with self._world.committed() as tx:
                spec = JobSpec.model_validate(generations.of(tx, job.uid)[0].document)
        key = _pin_key(job.owner or "", spec, spec, spec.env.get("RELEASE"))
        pinned = self._pins.get(key)
        if pinned is not None and key in earlier:
            self._world.counts["starts with a pinned digest"] += 1
            if (requested := command.request.get("imageDigest")) != pinned:
                self._world.fail(f"{job.ref} starts with the digest {requested}, but its version pins {pinned}")

    def leftovers(self, tx: Tx) -> Iterator[str]:
        """Every rollout is done, halted or paused, and no halt is still waiting for its undo."""
        for owner in self._world.watcher.owners.values():
            rollout = owner.status.rollout
            jobs = [job for job in self._world.watcher.jobs.values() if job.owner == owner.uid]
            if not jobs or rollout.halt is not None or rollout.is_paused:
                continue
            if (
                rollout.is_active
                and owner.spec.update.ready_timeout_seconds is not None
                and not _is_untried(owner, jobs)
                and not _has_invalid_spec(tx, owner)
                and not _awaits_only_dependencies(owner, jobs)
            ):
                yield f"the rollout of {owner.ref} is neither done, halted nor paused: {rollout.awaited}"
            if not rollout.is_active and self._world.mix is not None:
                yield from (f"{job.ref} has missed a completed rollout" for job in jobs if _is_outdated(owner, job))
        for guard in undo_guards.list_open(tx):
            if any(self._world.watcher.owners[member.uid].status.rollout.halt for member in guard.members):
                yield f"the undo guard {guard.id} has not acted on its halted rollout"


def _group_version(job: Job, version: str) -> tuple[object, ...]:
    return job.owner, "" if job.spec.node_service else job.spec.entry, version


def _gives_up_turn(owner: Owner, job: Job) -> bool:
    is_held = job.status.deferred is not None and any(protection_of(holder) for holder in (job, owner))
    is_superseded = job.status.deferred is not None and job_display_name(job.name) in _held(owner)
    return is_held or is_superseded or job.name in owner.status.rollout.postponed


def _is_service(job: Job) -> bool:
    return job.spec.active and job.spec.schedule is None and not job.spec.runs_to_completion


def _is_wanted(owner: Owner, job: Job) -> bool:
    """The reconcile that deletes a job for a lower `count`, or a removed backup, writes the other jobs first."""
    if job.deleting or isinstance(owner, NodeService):
        return not job.deleting
    has_entry = any(job.spec.job_name in entry.members for entry in owner.spec.jobs)
    return has_entry and job.spec.index < owner.spec.replica_count


def _awaits_only_dependencies(owner: Owner, jobs: list[Job]) -> bool:
    """No job's timeout is running, and one is waiting for a dependency that the rollout itself is not holding back."""
    awaited = {job.name: job.since for job in owner.status.rollout.awaited}
    held = {(job.spec.role, job.spec.entry) for job in jobs if job_display_name(job.name) in _held(owner)}
    gated = (job for job in jobs if job.name in awaited and is_waiting_for_job(job))
    is_gated = any(held.isdisjoint((job.spec.role, name) for name in job.spec.after) for job in gated)
    return is_gated and all(since is None for since in awaited.values())


def _ports_of(owner: Owner, job: Job) -> tuple[str, ...]:
    for entry in owner.spec.jobs if isinstance(owner, Bundle) else ():
        if entry.job_name == job.spec.entry and entry.requirements is not None:
            return entry.requirements.required_host_ports or ()
    return ()


def _held(owner: Owner) -> tuple[str, ...]:
    return owner.status.held if isinstance(owner, Bundle) else ()


def _has_invalid_spec(tx: Tx, owner: Owner) -> bool:
    if isinstance(owner, Bundle):
        return not can_expand(tx, owner)
    return any(c.type == "Stalled" and c.reason == "InvalidSpec" for c in owner.status.conditions)


def _is_untried(owner: Owner, jobs: list[Job]) -> bool:
    """A node service whose version fits on no node has nothing left to release, and awaits its first start."""
    return isinstance(owner, NodeService) and all(
        job.status.phase == "pending" and job.spec.env == owner.spec.job.env for job in jobs
    )


def _is_ready_with_spec(job: Job) -> bool:
    ready, deferred = conditions.find(job.status.conditions, "Ready"), job.status.deferred
    current = job.status.observed_generation == job.generation and (deferred is None or deferred.cause == "move")
    return current and ready is not None and ready.status == "True"


def _is_outdated(owner: Owner, job: Job) -> bool:
    if isinstance(owner, NodeService):
        return job.spec.parameters != owner.spec.job.parameters
    if not job.spec.active and job.status.phase in ("starting", "running"):  # it is updated once its process exits
        return False
    entry = next(entry for entry in owner.spec.jobs if entry.job_name == job.spec.entry)
    return not has_version(job, entry)


def _pin_key(
    owner: str, work: JobEntry | JobSpec, spec: BundleSpec | JobSpec, release: str | None
) -> tuple[object, ...]:
    """Identifies a version by the fields that the features change."""
    fields = (work.image, canonical(work.parameters), bool(work.secret_env), work.requirements.required_capacity)
    entry = work.entry if isinstance(work, JobSpec) else work.job_name
    container = work.container or Container()
    blobs = tuple(filter(None, (getattr(file, "blob", None) for file in (work.files or {}).values())))
    return (
        owner,
        entry,
        release,
        *fields,
        blobs,
        work.pulled,
        tuple(container.volumes),
        container.cap_add,
        spec.network,
        spec.restarted_at,
    )
