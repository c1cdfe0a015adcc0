"""Plans a bundle's rollout by passing its jobs to `next_batch` and converting the result to a status."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from rmctl.controllers.kinds.bundle.addresses import hold_reason
from rmctl.controllers.kinds.bundle.backend_checks import as_seen_by_edge, describe_unreachable, is_edge_expected
from rmctl.controllers.kinds.bundle.stranded_jobs import rescue_stranded_jobs
from rmctl.controllers.kinds.bundle.surplus import (
    RECHECK_SECONDS,
    Surplus,
    is_in_run,
    keep_surplus,
    list_removed_cron_jobs,
    with_removed_cron_jobs,
)
from rmctl.controllers.kinds.bundle.traffic_verdicts import judge_traffic, watches_requests
from rmctl.controllers.kinds.bundle.view import BundleView, Peers
from rmctl.controllers.kinds.bundle.wrong_ports import with_port_deadline
from rmctl.controllers.workloads.dependencies import progress_of
from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob
from rmctl.controllers.workloads.expansion.members import PROBES
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.controllers.workloads.rollout.batches import Policy, RolloutBatch, RolloutMember, State, Version, next_batch
from rmctl.controllers.workloads.rollout.fallback import HaltedRollout, describe_fallback, plan_fallback, with_fallback
from rmctl.controllers.workloads.rollout.inputs import (
    describe_wait,
    is_exempt,
    is_exempt_after_change,
    member_of,
    policy_of,
    spec_version,
    with_pending_change,
)
from rmctl.controllers.workloads.rollout.last_good import (
    as_fallback,
    expand_fallback,
    expand_good_version,
    expand_renamed_entries,
)
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document, fingerprint
from rmctl.resources.commands import quoted
from rmctl.resources.instants import earliest
from rmctl.resources.job_classes import is_finite
from rmctl.resources.kinds.bundle import Bundle, Rollout
from rmctl.resources.kinds.failover import Role, other_role
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.rollout import TrafficBaseline, TrafficVerdict
from rmctl.resources.kinds.version_record import condemned_runs
from rmctl.resources.model import updated
from rmctl.resources.records.messages import counted, join_clauses
from rmctl.resources.values import changed


@dataclass(frozen=True)
class RolloutPlan:
    """The next step of a rollout. `held` names the jobs that keep their old spec for now."""

    rollout: Rollout
    held: frozenset[str] = frozenset()
    next_check: float | None = None
    failed: str = ""
    """Why the rollout has halted."""
    stalled: str = ""
    """The halt reason, followed by a suggested fix."""
    progress: str = ""
    """What the rollout is waiting for."""
    backup_problem: str = ""
    """Describes an unschedulable job of the replica that goes first, with a suggested fix."""
    waiting: str = ""
    """Describes a job that keeps its old spec because a peer has no address yet."""
    surplus: Surplus = field(default_factory=Surplus)
    is_stopped: bool = False
    """Whether the rollout is halted or paused, so that the held jobs are waiting for an operator."""
    spared: frozenset[str] = frozenset()
    """The held jobs that were stopped before their turn. The rollout does not wait for them."""
    added: Mapping[str, ExpectedJob] = field(default_factory=dict)
    """The held jobs that are written with the last good version: they do not exist yet, or are falling back."""
    withheld: tuple[str, ...] = ()
    """The added cron jobs that are not created yet."""

    @property
    def rolling(self) -> bool:
        return self.rollout.phase != "idle"


@dataclass(frozen=True)
class _Draft:
    """What `next_batch` will see. The steps refine `before` and `members`, and fill in the fields with defaults."""

    bundle: Bundle
    view: BundleView
    now: float
    version: Version
    policy: Policy
    first: Role
    """The replica that is updated first."""
    jobs: Mapping[str, Job]
    desired: Mapping[str, JobSpec]
    before: Rollout
    members: list[RolloutMember]
    broken: Callable[[JobSpec], bool] = lambda _spec: False
    """Whether the bundle's breakage keeps such a job from starting."""
    verdicts: dict[str, TrafficVerdict] = field(default_factory=dict)
    baselines: dict[str, TrafficBaseline] = field(default_factory=dict)
    ended: frozenset[str] = frozenset()
    spared: frozenset[str] = frozenset()
    held: frozenset[str] = frozenset()
    """The jobs that keep their spec, whatever the batch says."""
    good: Mapping[str, ExpectedJob] = field(default_factory=dict)
    """The last good version of the jobs that receive it if they are held."""
    remark: str = ""
    """Why jobs are not falling back."""
    added_cron_jobs: frozenset[str] = frozenset()

    @property
    def is_new(self) -> bool:
        """Whether the stored rollout was for another version."""
        return self.before.target != self.version.target

    def batch_of(self, candidates: Iterable[RolloutMember]) -> RolloutBatch:
        """Leave out the spared jobs, unless a halt or a pause holds them: it must last until they are started."""
        current = [member for member in candidates if member.name not in self.ended]
        batch = next_batch(current, self.version, self.policy, self.before, self.now)
        if not self.spared or (batch.progress.is_in_doubt and self.spared.isdisjoint(batch.release)):
            return batch
        others = [member for member in current if member.name not in self.spared]
        return next_batch(others, self.version, self.policy, self.before, self.now)


def plan_rollout(
    bundle: Bundle,
    expected: Sequence[ExpectedJob],
    documents: Mapping[str, Document],
    view: BundleView,
    now: float,
    standby: Role = "backup",
    *,
    broken: Callable[[JobSpec], bool] = lambda _spec: False,
) -> RolloutPlan:
    """A rollout begins with the replica `standby`, and keeps to that order even after a switch."""
    draft = changed(_begin(bundle, expected, documents, view, now, standby), broken=broken)
    for step in STEPS:
        draft = step(draft)
    return _conclude(draft, expected)


def _begin(
    bundle: Bundle,
    expected: Sequence[ExpectedJob],
    documents: Mapping[str, Document],
    view: BundleView,
    now: float,
    standby: Role,
) -> _Draft:
    version = _version(expected)
    jobs = {job.name: job for job in view.jobs}
    desired = {job.key.wire: _desired_spec(job, documents[job.key.wire]) for job in expected}
    members = [_member(bundle, job, desired[job.key.wire], jobs.get(job.key.wire), view, now) for job in expected]
    before = _with_changed_replicas(bundle.status.rollout, expected, version)
    before = _with_changed_probes(before, expected, members, jobs, version)
    first = before.first if before.is_active and before.target == version.target else standby
    outdated = ((jobs[member.name].spec, desired[member.name]) for member in members if member.state == "outdated")
    policy = policy_of(bundle, view.change, outdated)
    return _Draft(bundle, view, now, version, policy, first, jobs, desired, before, members)


def _order_replicas(draft: _Draft) -> _Draft:
    """`next_batch` begins with the members that are marked as `backup`."""
    if draft.first == "backup":
        return draft
    return changed(draft, members=[changed(member, backup=not member.backup) for member in draft.members])


def _await_edge(draft: _Draft) -> _Draft:
    if not draft.view.checks:
        return draft
    is_watched = watches_requests(draft.bundle, draft.policy)
    is_patient = is_watched and is_edge_expected(draft.view, draft.now)
    members = [
        as_seen_by_edge(member, draft.jobs.get(member.name), draft.view, draft.now, awaits_late_results=is_patient)
        for member in draft.members
    ]
    return changed(draft, members=members)


def _limit_wrong_ports(draft: _Draft) -> _Draft:
    if not any(job.status.listeners for job in draft.view.jobs):
        return draft
    members = [
        with_port_deadline(member, draft.jobs.get(member.name), draft.bundle, draft.view, draft.now)
        for member in draft.members
    ]
    return changed(draft, members=members)


def _mark_split_gangs(draft: _Draft) -> _Draft:
    """Mark the outdated members of resized gangs. Jobs are created and deleted even while a rollout is halted."""
    if all(member.state != "outdated" for member in draft.members):
        return draft
    sizes = Counter(member.group for member in draft.members)
    begun = {each.group for each in draft.members if each.state != "outdated" and draft.desired[each.name].gang_size}

    def splits_gang(member: RolloutMember) -> bool:
        if member.state != "outdated":
            return False
        return member.group in begun or draft.jobs[member.name].spec.gang_size not in (None, sizes[member.group])

    members = [changed(member, splits_gang=True) if splits_gang(member) else member for member in draft.members]
    return changed(draft, members=members)


def _judge_traffic(draft: _Draft) -> _Draft:
    if not (draft.view.routes or draft.before.baselines):
        return draft
    members, verdicts, baselines = judge_traffic(
        draft.bundle,
        draft.before,
        draft.members,
        draft.desired,
        version=draft.version,
        policy=draft.policy,
        view=draft.view,
        now=draft.now,
    )
    return changed(draft, members=members, verdicts=verdicts, baselines=baselines)


def _reserve_standby(draft: _Draft) -> _Draft:
    """After a switch to the updated replica, the other one keeps its old instances until the verdict."""
    judged = {draft.desired[member.name].role for member in draft.members if member.awaits_verdict}
    if not judged or draft.policy.all_at_once:
        return draft
    standby = {name for name, spec in draft.desired.items() if spec.role not in judged and is_service(spec)}
    members = [changed(member, in_reserve=True) if member.name in standby else member for member in draft.members]
    return changed(draft, members=members)


def _mark_condemned_jobs(draft: _Draft) -> _Draft:
    if not (runs := condemned_runs(draft.bundle.status.versions)):
        return draft
    names = {name for name, job in draft.jobs.items() if job.status.run_fingerprint in runs}
    members = [changed(member, is_condemned=True) if member.name in names else member for member in draft.members]
    return changed(draft, members=members)


def _mark_open_steps(draft: _Draft) -> _Draft:
    """A bundle of nothing but runs is ready while they are running, unless an undo is waiting to see them succeed."""
    awaited = draft.view.awaited_entries
    if not awaited:
        return draft
    specs = (*draft.desired.values(), *(job.spec for job in draft.jobs.values()))
    if not draft.view.change.undo and all(is_finite(spec, awaited) and not spec.is_cron for spec in specs):
        return draft

    def is_open(member: RolloutMember) -> bool:
        spec = draft.desired[member.name]
        if member.group not in awaited or not is_finite(spec, awaited):
            return False
        if member.state == "missing":
            return spec.active
        job = draft.jobs[member.name]
        if member.state == "outdated":
            return job.spec.active
        return job.spec.active and job.status.cancellation is None and progress_of(job) != "completed"

    return changed(draft, members=[changed(m, is_open_step=True) if is_open(m) else m for m in draft.members])


def _excuse_ended_jobs(draft: _Draft) -> _Draft:
    """A job that is past its end time takes any spec, and cannot fail it."""
    ended = frozenset(name for name, spec in draft.desired.items() if spec.is_over(draft.now))
    before = draft.before
    if before.halt is not None and before.halt.job in ended:
        before = updated(before, halt=None)
    return changed(draft, before=before, ended=ended)


def _rescue_stranded_jobs(draft: _Draft) -> _Draft:
    if draft.before.halt is None or draft.is_new:
        return draft
    rescue = rescue_stranded_jobs(draft.bundle, draft.members, draft.desired, draft.view)
    return changed(draft, members=rescue.members, held=rescue.held, good=rescue.reverted)


def _fall_back(draft: _Draft) -> _Draft:
    """Ask what the batch would be, so that the jobs fall back in the same commit as the halt."""
    view = draft.view
    if not view.can_fall_back or view.good_version is None or draft.is_new:
        return draft
    progress = draft.batch_of(draft.members).progress
    if progress.halt is None:
        return draft
    good = expand_fallback(draft.bundle, view.good_version)
    specs = {name: job.spec for name, job in good.items() if name not in draft.good and not draft.broken(job.spec)}
    halted = HaltedRollout(draft.bundle, progress, draft.members, draft.jobs, specs, draft.now, view.awaited_entries)
    fallback = plan_fallback(halted)
    if fallback.halt is None:
        return changed(draft, remark=fallback.remark)
    earlier = {name: as_fallback(good[name], draft.jobs[name], spec) for name, spec in fallback.specs.items()}
    return changed(
        draft,
        before=with_fallback(draft.before, fallback),
        members=[changed(m, state="outdated", gated=False) if m.name in earlier else m for m in draft.members],
        good={**draft.good, **earlier},
        remark=fallback.remark,
    )


def _spare_stopped_jobs(draft: _Draft) -> _Draft:
    """Spare the outdated jobs that are still running after `rmctl stop`. The new spec would only end them."""
    if draft.is_new:
        return draft
    outdated = (member.name for member in draft.members if member.state == "outdated" and not member.splits_gang)
    return changed(draft, spared=frozenset(name for name in outdated if draft.jobs[name].outlasts_stop))


def _release_jobs_at_zero(draft: _Draft) -> _Draft:
    """A job at zero has nothing to keep serving, and would start with its old version if it had to wait its turn."""
    if not (entries := _entries_released_at_zero(draft)):
        return draft
    members = [changed(member, skips_turn=True) if member.group in entries else member for member in draft.members]
    return changed(draft, members=members)


def _entries_released_at_zero(draft: _Draft) -> set[str]:
    """Leave out an entry whose own version has halted or is paused: its other replica keeps the last good one."""
    entries = {job.spec.entry for job in draft.jobs.values() if job.spec.scaled_to_zero}
    if draft.before.is_in_doubt:
        entries -= {
            name for name, group in draft.before.groups.items() if group.version == draft.version.groups.get(name)
        }
    return entries


def _add_jobs_with_good_version(draft: _Draft) -> _Draft:
    """A missing job of an entry whose new version is unproven starts with the last good one, and waits its turn."""
    if draft.view.good_version is None:
        return draft
    so_far = draft.batch_of(member for member in draft.members if member.state != "missing")
    unproven = _unproven_groups(draft.members, so_far, draft.policy, is_new=draft.is_new)
    unproven -= _entries_released_at_zero(draft)
    unproven |= {name for name, baseline in draft.baselines.items() if baseline.condemned is not None}
    if not unproven:
        return draft
    expanded = expand_good_version(draft.bundle, draft.view.good_version)
    good = _good_versions(draft.members, draft.desired, unproven, expanded)
    members = [changed(member, state="outdated") if member.name in good else member for member in draft.members]
    return changed(draft, members=members, good={**good, **draft.good})


def _limit_renamed_entries_to_canaries(draft: _Draft) -> _Draft:
    """All jobs of a renamed entry are missing. Those beyond its canaries start with the last good version."""
    if draft.view.good_version is None or not draft.is_new or not draft.bundle.spec.update.canary:
        return draft
    added = set(draft.version.groups).difference(draft.bundle.spec.entries_at_zero)
    added -= {member.group for member in draft.members if member.state != "missing" or member.exempt}
    renamed = expand_renamed_entries(draft.bundle, draft.view.good_version)
    good = _good_versions(draft.members, draft.desired, added, renamed)
    policy = policy_of(draft.bundle, draft.view.change, ((job.spec, draft.desired[name]) for name, job in good.items()))
    if not good or not policy.canary:
        return draft
    in_order = sorted(draft.members, key=lambda member: not member.backup)
    held: dict[str, ExpectedJob] = {}
    for group in added if policy.canary_groups is None else added & policy.canary_groups:
        names = [member.name for member in in_order if member.group == group]
        held |= {name: good[name] for name in names[policy.canary :] if name in good}
    members = [changed(member, state="outdated") if member.name in held else member for member in draft.members]
    return changed(draft, members=members, policy=policy, good={**held, **draft.good})


def _hold_added_cron_jobs(draft: _Draft) -> _Draft:
    """An added cron job waits like a changed one. Having no earlier version, it is not created until then."""
    added = {m.name for m in draft.members if m.state == "missing" and draft.desired[m.name].is_cron}
    if not added or not draft.policy.watches_new_groups:
        return draft
    members = [changed(m, state="outdated", is_cron=True) if m.name in added else m for m in draft.members]
    return changed(draft, members=members, added_cron_jobs=frozenset(added))


STEPS: tuple[Callable[[_Draft], _Draft], ...] = (
    # First, because the edge is not awaited for a standby replica that goes second.
    _order_replicas,
    # Before the traffic is judged, because a job's watch begins only once the edge has reached it.
    _await_edge,
    _limit_wrong_ports,
    # These two need to know which jobs really have the old spec. The steps below mark others as outdated too.
    _mark_split_gangs,
    _judge_traffic,
    _reserve_standby,
    _mark_condemned_jobs,
    _mark_open_steps,
    # Before the fallback, because it may lift the halt.
    _excuse_ended_jobs,
    _rescue_stranded_jobs,
    _fall_back,
    # After the fallback, whose jobs may have been stopped too. A job that splits a gang is never spared.
    _spare_stopped_jobs,
    _release_jobs_at_zero,
    # After the steps above, because it asks what the batch would be without the missing jobs.
    _add_jobs_with_good_version,
    _limit_renamed_entries_to_canaries,
    # Last, because the steps above expect an outdated job to exist or to have a last good version.
    _hold_added_cron_jobs,
)


def _conclude(draft: _Draft, expected: Sequence[ExpectedJob]) -> RolloutPlan:
    members, policy = draft.members, draft.policy
    batch = draft.batch_of(members)
    rollout = _status_of(draft, batch)
    surplus = keep_surplus(draft.bundle, expected, draft.jobs, rollout, draft.view.obstacles, draft.now)
    removed = list_removed_cron_jobs(draft.bundle, draft.view.jobs)
    surplus = with_removed_cron_jobs(surplus, removed, is_held=batch.holds_cron_jobs)
    withheld = batch.held & draft.added_cron_jobs
    if any(map(is_in_run, removed)):  # a renamed job must never run under both names
        withheld = frozenset(name for name, spec in draft.desired.items() if spec.is_cron and name not in draft.jobs)
    recheck_at = draft.now + RECHECK_SECONDS if surplus.jobs else None
    if rollout.halt is not None and draft.before.halt is None and draft.view.good_version is None:
        recheck_at = draft.now  # the stored halt makes the next reconcile read the version to fall back to
    held = (batch.held - draft.added_cron_jobs) | draft.held
    spared = draft.spared - draft.ended
    plan = RolloutPlan(
        rollout,
        held | spared,
        earliest((batch.next_check, recheck_at)),
        spared=spared,
        surplus=surplus,
        is_stopped=rollout.is_in_doubt,
        added={name: job for name, job in draft.good.items() if name in held},
        withheld=tuple(sorted(withheld)),
    )
    if batch.held and not policy.all_at_once and (problem := _unschedulable_backup(members, draft.jobs)):
        plan = changed(plan, backup_problem=problem)
    if rollout.halt is None:
        progress = describe_wait(batch, policy, draft.bundle)
        return changed(plan, progress=progress) if progress else plan
    versions = describe_fallback(draft.bundle, rollout, members, draft.jobs)
    if batch.held and not versions:
        versions = f"{len(batch.held)} of {counted(len(members), 'job')} unchanged"
    return changed(plan, failed=join_clauses(rollout.halt.message, versions, draft.remark))


def _status_of(draft: _Draft, batch: RolloutBatch) -> Rollout:
    members = draft.members
    return Rollout.of(
        batch.progress,
        phase=_phase(batch, members, draft.policy, draft.first),
        updated=sum(member.state == "ready" or (member.exempt and member.state == "unready") for member in members),
        total=len(members),
        first=draft.first if batch.progress.is_active else "backup",
        unreachable=describe_unreachable(batch.waiting_for, draft.view) or "",
        traffic=draft.verdicts,
        baselines=draft.baselines if batch.progress.is_active else {},
    )


def _with_changed_replicas(before: Rollout, expected: Sequence[ExpectedJob], version: Version) -> Rollout:
    """A backup replica changes the version digests, but adding or removing one is no fix for a halt or a pause."""
    if before.target == version.target or not before.is_in_doubt:
        return before
    primaries = [job for job in expected if job.spec.role == "primary"]
    earlier = _version(primaries if len(primaries) < len(expected) else [*primaries, *primaries])
    return _continued(before, earlier, version)


def _with_changed_probes(
    before: Rollout,
    expected: Sequence[ExpectedJob],
    members: Sequence[RolloutMember],
    jobs: Mapping[str, Job],
    version: Version,
) -> Rollout:
    """A probe changes the version digests too, but the canaries keep running, so it is no reason for new ones."""
    if before.target == version.target or not before.is_paused:
        return before
    canaries = {m.group: jobs[m.name].document for m in members if m.state not in ("missing", "outdated")}
    earlier = _version([changed(job, document=canaries.get(job.spec.entry, job.document)) for job in expected])
    return _continued(before, earlier, version)


def _continued(before: Rollout, earlier: Version, version: Version) -> Rollout:
    """Carry whatever progress was made with the `earlier` version over to this one."""
    groups = {
        entry: updated(group, version=version.groups[entry])
        for entry, group in before.groups.items()
        if group.version == earlier.groups.get(entry)
    }
    target = version.target if before.target == earlier.target else before.target
    return updated(before, target=target, groups=before.groups | groups)


def _unproven_groups(
    members: Sequence[RolloutMember], so_far: RolloutBatch, policy: Policy, *, is_new: bool
) -> set[str]:
    """Return the entries whose new version must not spread: it has failed, or is still to be promoted."""
    progress = so_far.progress
    held = {name for name, group in progress.groups.items() if group.held_by}
    if progress.is_in_doubt:
        failed = None if progress.halt is None else progress.halt.job
        return held | {m.group for m in members if m.state not in ("missing", "ready") or m.name == failed}
    if is_new or progress.promoted or not policy.canary:
        return set()
    held |= {member.group for member in members if member.name in so_far.held}
    return held if policy.canary_groups is None else held & policy.canary_groups


def _good_versions(
    members: Sequence[RolloutMember], desired: Mapping[str, JobSpec], groups: set[str], good: Mapping[str, ExpectedJob]
) -> dict[str, ExpectedJob]:
    """Return the last good version of each missing service in these entries."""
    missing = (m.name for m in members if m.state == "missing" and m.group in groups)
    return {
        name: good[name]
        for name in missing
        if name in good and is_service(good[name].spec) and is_service(desired[name])
        if spec_version(good[name].spec) != spec_version(desired[name])
    }


def _desired_spec(expected_job: ExpectedJob, document: Document) -> JobSpec:
    """Return the desired spec. Of the fields that the bundle adds, only `restartedAt` affects the version."""
    if document.get("restartedAt") == expected_job.document.get("restartedAt"):
        return expected_job.spec
    return JobSpec.model_validate(document)


def _member(
    bundle: Bundle, expected_job: ExpectedJob, desired: JobSpec, job: Job | None, view: BundleView, now: float
) -> RolloutMember:
    label, group, neighbours = expected_job.key.display_name, desired.entry, view.peers
    if job is None or job.deleting:
        return RolloutMember(
            expected_job.key.wire, label, group, "missing", backup=desired.role == "backup", exempt=is_exempt(desired)
        )
    outdated = spec_version(job.spec) != spec_version(desired)
    excused = job.status.consecutive_failures > 0 and _uses_disturbed_job(expected_job, neighbours)
    node = view.awaited_nodes.get(job.status.node or "")
    member = member_of(job, label, group, node, bundle.status.rollout, outdated=outdated, excused=excused)
    if outdated or (job.status.deferred is not None and bundle.status.rollout.groups):
        member = with_pending_change(member, job, desired, bundle, now, view.clock_jump)
    if outdated and job.spec.is_cron and desired.is_cron:
        member = changed(member, is_cron=True)
    if outdated and expected_job.references:
        member = changed(member, blocked=hold_reason(expected_job, job, neighbours) or "")
    only_scales_up = job.spec.scaled_to_zero and not outdated  # like any other count, that is no rollout
    if not job.spec.active and not is_exempt_after_change(job, desired) and not only_scales_up:
        failure = member.failure and changed(member.failure, excused=True)
        state: State = "outdated" if outdated else "unready"
        member = changed(member, state=state, starts=True, exempt=False, stopped=False, failure=failure)
    will_retry = job.status.history_generation < bundle.history_generation
    return changed(member, stuck="") if will_retry else member


def _uses_disturbed_job(expected_job: ExpectedJob, neighbours: Peers) -> bool:
    return any(
        other.status.disruption is not None
        for reference in expected_job.references
        for other in neighbours.jobs.get(reference.bundle or expected_job.key.bundle, ())
        if reference.job in (other.spec.job_name, other.spec.entry) and other.name != expected_job.key.wire
    )


def _version(expected: Sequence[ExpectedJob]) -> Version:
    """Return the rollout version. Only each entry's first job per replica is hashed, so `count` does not affect it.

    Probes are included even though changing them causes no restart, so that fixing a bad probe clears a halted rollout.
    """
    versions: dict[str, list[object]] = {}
    for expected_job in expected:
        if expected_job.spec.member == 1:
            versions.setdefault(expected_job.spec.entry, []).append(
                [spec_version(expected_job.spec), *map(expected_job.document.get, PROBES)]
            )
    groups = {entry: fingerprint({"replicas": replicas})[:16] for entry, replicas in versions.items()}
    return Version(fingerprint(groups)[:16], groups)


def _phase(
    batch: RolloutBatch, members: Sequence[RolloutMember], policy: Policy, first: Role
) -> Literal["idle", "backup", "primary", "all", "stopped"]:
    if not batch.progress.is_active:
        return "idle"
    if batch.progress.halt is not None:
        return "stopped"
    backups = [member for member in members if member.backup and not member.exempt]
    if policy.all_at_once or not (backups or batch.held):
        return "all"
    return first if batch.held and any(member.state != "ready" for member in backups) else other_role(first)


def _unschedulable_backup(members: Sequence[RolloutMember], jobs: Mapping[str, Job]) -> str | None:
    for member in members:
        job = jobs.get(member.name) if member.backup else None
        if job is None or job.status.observed_generation != job.generation:
            continue
        unschedulable = conditions.find(job.status.conditions, "Unschedulable")
        if unschedulable is not None and unschedulable.status == "True":
            remedy = f"{quoted('why', job.ref)} suggests a fix"
            waiting = "primary" if job.spec.role == "backup" else "backup"
            return (
                f"the {waiting} keeps its old spec until the {job.spec.role} is ready: "
                f"{member.label} is unschedulable: {unschedulable.message}. "
                f"{remedy}; with update.strategy allAtOnce, the {waiting} does not wait"
            )
    return None
