"""A bundle's rollout: describes its jobs to `next_batch`, and turns the answer into its status."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from rmctl.controllers.expansion import Expected
from rmctl.controllers.kinds.bundle.view import BundleView, Neighbours
from rmctl.controllers.members import PROBES
from rmctl.controllers.messages import counted
from rmctl.controllers.rollout import Batch, Member, Policy, Version, next_batch
from rmctl.controllers.rollout_jobs import describe_halt, describe_wait, is_exempt, member_of, policy_of, spec_version
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.kinds.bundle import Bundle, Rollout
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.values import changed


@dataclass(frozen=True)
class RolloutPlan:
    """`held` are the names of jobs that keep their old spec for now."""

    rollout: Rollout
    held: frozenset[str] = frozenset()
    next_check: float | None = None
    failed: str = ""
    """Why the rollout has halted."""
    stalled: str = ""
    """The same, with what would help."""
    progress: str = ""
    """What the rollout is waiting for."""
    backup_problem: str = ""
    """Which backup job is unschedulable, and what would help."""
    waiting: str = ""
    """Which job keeps its old spec since another one has no address yet."""

    @property
    def rolling(self) -> bool:
        return self.rollout.phase != "idle"


def plan_rollout(
    bundle: Bundle,
    expected: Sequence[Expected],
    documents: Mapping[str, Document],
    view: BundleView,
    now: float,
) -> RolloutPlan:
    jobs, neighbours = {job.name: job for job in view.jobs}, view.neighbours
    wanted = {made.key.wire: _wanted_spec(made, documents[made.key.wire]) for made in expected}
    members = [_member(bundle, made, wanted[made.key.wire], jobs.get(made.key.wire), neighbours) for made in expected]
    outdated = ((jobs[member.name].spec, wanted[member.name]) for member in members if member.state == "outdated")
    policy = policy_of(bundle, view.change, outdated)
    batch = next_batch(members, _version(expected), policy, bundle.status.rollout, now)
    updated = sum(member.state == "ready" or (member.exempt and member.state == "unready") for member in members)
    rollout = Rollout.of(batch.progress, phase=_phase(batch, members, policy), updated=updated, total=len(members))
    backup_problem = _unschedulable_backup(members, jobs) if batch.held and not policy.all_at_once else ""
    plan = RolloutPlan(rollout, batch.held, batch.next_check, backup_problem=backup_problem)
    if rollout.halt is None:
        return changed(plan, progress=describe_wait(batch, policy, bundle))
    unchanged = f"; {len(batch.held)} of {counted(len(members), 'job')} unchanged" if batch.held else ""
    failed = rollout.halt.message + unchanged
    return changed(plan, failed=failed, stalled=describe_halt(failed, bundle, has_held_jobs=bool(batch.held)))


def _wanted_spec(made: Expected, document: Document) -> JobSpec:
    """Of the fields that the bundle adds to the expanded spec, only a restart changes the version."""
    if document.get("restartedAt") == made.document.get("restartedAt"):
        return made.spec
    return JobSpec.model_validate(document)


def _member(bundle: Bundle, made: Expected, wanted: JobSpec, job: Job | None, neighbours: Neighbours) -> Member:
    label, group = made.key.people, wanted.entry
    if job is None or job.deleting:
        return Member(made.key.wire, label, group, "missing", backup=wanted.role == "backup", exempt=is_exempt(wanted))
    outdated = spec_version(job.spec) != spec_version(wanted)
    excused = job.status.consecutive_failures > 0 and _uses_disturbed_job(made, neighbours)
    member = member_of(job, label, group, outdated=outdated, excused=excused)
    gets_another_try = job.status.history_generation < bundle.generation
    return changed(member, stuck="") if gets_another_try else member


def _uses_disturbed_job(made: Expected, neighbours: Neighbours) -> bool:
    return any(
        other.status.disruption is not None
        for reference in made.references
        for other in neighbours.jobs.get(reference.bundle or made.key.bundle, ())
        if reference.job in (other.spec.job_name, other.spec.entry) and other.name != made.key.wire
    )


def _version(expected: Sequence[Expected]) -> Version:
    """The first job of each replica stands for its entry, so that `count` is not part of the version.

    Probes restart nothing, but they are part of it: correcting one has to end the halt that it caused.
    """
    versions: dict[str, list[object]] = {}
    for made in expected:
        if made.spec.member == 1:
            versions.setdefault(made.spec.entry, []).append([spec_version(made.spec), *map(made.document.get, PROBES)])
    groups = {entry: fingerprint({"replicas": replicas})[:16] for entry, replicas in versions.items()}
    return Version(fingerprint(groups)[:16], groups)


def _phase(
    batch: Batch, members: Sequence[Member], policy: Policy
) -> Literal["idle", "backup", "primary", "all", "stopped"]:
    if not batch.progress.is_active:
        return "idle"
    if batch.progress.halt is not None:
        return "stopped"
    backups = [member for member in members if member.backup and not member.exempt]
    if policy.all_at_once or not (backups or batch.held):
        return "all"
    return "backup" if batch.held and any(member.state != "ready" for member in backups) else "primary"


def _unschedulable_backup(members: Sequence[Member], jobs: Mapping[str, Job]) -> str:
    for member in members:
        job = jobs.get(member.name) if member.backup else None
        if job is None or job.status.observed_generation != job.generation:
            continue
        refusal = conditions.find(job.status.conditions, "Unschedulable")
        if refusal is not None and refusal.status == "True":
            way_out = f"`rmctl why job/{member.label}` suggests a way out"
            alternative = "under update.strategy allAtOnce the primary does not wait"
            return f"{member.label} has no place: {refusal.message}. {way_out}; {alternative}"
    return ""
