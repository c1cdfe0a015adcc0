"""Decides which jobs of a bundle or node service receive a new version next.

A rollout only assigns specs. Each job then checks the disruption policy before it stops or reloads its instance.

A *group* consists of the jobs from one entry, or all jobs of a node service. A job has *passed* once it has been
ready with its group's version for `minReadySeconds`.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal

from rmctl.resources.durations import format_duration
from rmctl.resources.instants import earliest
from rmctl.resources.kinds.rollout import (
    AwaitedJob,
    GroupProgress,
    Halt,
    Retrial,
    RolloutProgress,
    Suspension,
    SuspensionReason,
)
from rmctl.resources.model import updated
from rmctl.resources.values import changed

State = Literal["missing", "outdated", "busy", "lastReady", "unready", "ready"]
"""`missing`: not created yet. `outdated`: has not received the version. Jobs in the other states have received it;
`busy` and `lastReady` jobs are waiting for a permit to apply it."""
EVIDENCE_POLL_SECONDS = 2.0
WRONG_PORT_SECONDS = 60.0
"""Long enough for a job that serves on loopback during a short migration."""
RETRIAL_MARGIN_SECONDS, MAX_RETRIAL_SECONDS = 5.0, 60.0
"""A restarted job has overcome a crash once it has outlived it by the margin, or has been ready for the maximum."""


@dataclass(frozen=True)
class JobCrash:
    """A job's latest crash. `at` only identifies the crash, and is never compared with the server's clock."""

    at: float
    message: str
    excused: bool = False
    """True if the new version is not at fault: an older instance crashed, or a referenced job is being disrupted."""
    ran_seconds: float = 0.0


@dataclass(frozen=True)
class RolloutMember:
    """The rollout's view of a job. `label` is its display name."""

    name: str
    label: str
    group: str
    state: State
    backup: bool = False
    serving: bool = False
    """True if the job has a ready instance of any version, or may have one."""
    must_wait: bool = False
    """True if it is paused, or its node is silent. It would hold up its peers, so it goes last in its replica."""
    protected: bool = False
    """A protected job goes last in its group, even if it is a backup or has already been released."""
    untried: bool = False
    """True if the job has not begun to apply the spec that it has."""
    skips_turn: bool = False
    """True if its release disrupts nothing: it is at zero, or a restored server has found it running the version."""
    only_restarts: bool = False
    """True if the job is outdated only because its owner has been restarted during the rollout."""
    exempt: bool = False
    """True if the rollout never waits for the job: it runs to completion, is stopped, or its node is lost."""
    is_cron: bool = False
    """A cron job cannot prove a version, so it receives one only after the services have."""
    is_open_step: bool = False
    """True for a step that is awaited as `completed`, such as a migration, until it has completed with the version."""
    in_reserve: bool = False
    """True for a standby that must keep its old instance, so that a fallback can switch to it."""
    stopped: bool = False
    """True for a service after `rmctl stop`. A stop proves nothing, so it lifts neither a halt nor a canary pause."""
    starts: bool = False
    """True if the change starts the job by lifting `startMode: manual`. Like a new version, that has to pass."""
    ready_since: float = 0.0
    awaits_counts: bool = False
    """True if the job has been ready for long enough, but the edge's counts do not cover that time yet."""
    awaits_verdict: bool = False
    """True if the job is among the first to receive requests with the version, and these have yet to clear it."""
    awaits_edge: bool = False
    """True if the job is `unready` only because the edge has yet to try to connect to it."""
    unheard_node: str = ""
    """The job's node, if it has yet to confirm that the job is still ready, as after a server outage."""
    failure: JobCrash | None = None
    server_errors: str = ""
    """Why real traffic has condemned the version. The job stays ready, so its passing must not end the rollout."""
    is_condemned: bool = False
    """True if the job is running a version that real traffic has condemned."""
    stuck: str = ""
    """The reason why the job cannot become ready without operator intervention."""
    detail: str = ""
    """The reason why the job is not ready."""
    gated: bool = False
    """True if the job is `busy` because it is waiting for its `after` dependencies rather than for a permit."""
    splits_gang: bool = False
    """True if the job's gang has gained or lost a member, so it cannot run again until all members have the version."""
    blocked: str = ""
    """The reason why an outdated job keeps its old spec even after it has been released."""
    extra_stop_seconds: float = 0.0
    """How much longer than usual its old instance may take to stop. This extends the job's timeout."""
    edge_delay_seconds: float = 0.0
    """How long the edge has taken to try to connect to the ready job. This extends its timeout too."""
    wrong_port_at: float = math.inf
    """When the job will have listened in the wrong place for `WRONG_PORT_SECONDS`. This ends its timeout."""

    @property
    def awaits_evidence(self) -> bool:
        return self.awaits_counts or self.awaits_verdict or bool(self.unheard_node)


@dataclass(frozen=True)
class Policy:
    max_unavailable: int = 1
    min_ready_seconds: float = 0.0
    watches_every_batch: bool = True
    """If False, `min_ready_seconds` applies only until a group's first batch has passed."""
    canary: int = 0
    canary_groups: frozenset[str] | None = None
    """If set, only these groups pause after their canaries."""
    timeout_seconds: float | None = None
    all_at_once: bool = False
    skips_down: bool = False
    """Do not wait for new jobs, or for jobs that were already down before the rollout: their nodes may be at fault."""
    watches_new_groups: bool = True
    """Treat the creation of a group as a rollout."""
    has_surplus: bool = False
    """True if jobs that are not members keep serving until the rollout is complete."""


@dataclass(frozen=True)
class Version:
    """The version digest of each group, and `target`, a digest that covers all groups."""

    target: str
    groups: Mapping[str, str]


@dataclass(frozen=True)
class RolloutBatch:
    """The outdated jobs that receive the version now (`release`) and later (`held`), and the progress to store."""

    progress: RolloutProgress
    release: tuple[str, ...] = ()
    held: frozenset[str] = frozenset()
    waiting_for: RolloutMember | None = None
    """The first job that is not ready or, if all are ready, the first that has not passed."""
    next_check: float | None = None
    canaries: tuple[str, ...] = ()
    """During a canary pause, the labels of the jobs that have the new version."""
    holds_cron_jobs: bool = False
    """True until the changed services and steps have passed."""


def next_batch(
    members: Sequence[RolloutMember], version: Version, policy: Policy, previous: RolloutProgress, now: float
) -> RolloutBatch:
    """Compute the next batch. Jobs that had not passed on an earlier version go first; the rest keep their order."""
    if _is_idle(members, policy, previous):
        return RolloutBatch(RolloutProgress(target=version.target))
    rollout = _Rollout.resume(members, version, policy, previous, now)
    halt = rollout.find_halt()
    retrying = rollout.find_retried() if halt is None else ""
    if halt is not None and (stopped := rollout.find_stopped()) is not None:
        retrying = stopped.name
    release = [] if halt is not None or retrying else [member.name for member in rollout.choose()]
    release = release or [member.name for member in rollout.outdated() if member.splits_gang]
    release += [member.name for member in rollout.outdated() if member.skips_turn and member.name not in release]
    is_held = any(group.held_by and rollout.find_hold(name, halt) for name, group in rollout.groups.items())
    holds_cron_jobs = bool(retrying) or is_held or not rollout.are_cron_jobs_due()
    if not holds_cron_jobs:
        release += [member.name for member in rollout.outdated() if member.is_cron and member.name not in release]
    batch = rollout.after_release(release).batch(tuple(release), halt, retrying)
    return changed(batch, holds_cron_jobs=holds_cron_jobs and batch.progress.is_active)


def _is_idle(members: Sequence[RolloutMember], policy: Policy, previous: RolloutProgress) -> bool:
    """Return True if no rollout is in progress and none can begin, which is the case in most reconciles."""
    beginning = ("outdated", "missing") if policy.watches_new_groups else ("outdated",)
    in_progress = previous.groups or previous.awaited or previous.halt
    return not in_progress and not any(member.state in beginning or member.starts for member in members)


def promoted(progress: RolloutProgress) -> RolloutProgress:
    """Skip the canary pause, and resume a halted rollout by ignoring the jobs that it is stuck on."""
    halt = progress.halt
    stuck = () if halt is None else (halt.job, *(job.name for job in progress.awaited))
    ignored = tuple(dict.fromkeys((*progress.ignored, *filter(None, stuck))))
    groups = {name: updated(group, retrial=None) for name, group in progress.groups.items()}
    progress = updated(progress, groups=groups)
    if halt is not None:
        progress = updated(progress, may_fall_back=False, fallen_back=())
    return updated(progress, promoted=True, halt=None, retrying="", ignored=ignored)


def required_ready_seconds(member: RolloutMember, policy: Policy, groups: Mapping[str, GroupProgress]) -> float:
    """Return how long the job must stay ready in order to pass."""
    group = groups.get(member.group)
    if group is None:
        return policy.min_ready_seconds
    if group.retrial is not None and group.retrial.job == member.name:
        return max(policy.min_ready_seconds, group.retrial.ready_seconds)
    if group.proven and not policy.watches_every_batch and member.failure is None:
        return 0.0
    return policy.min_ready_seconds


@dataclass(frozen=True)
class _Rollout:
    members: Sequence[RolloutMember]
    policy: Policy
    now: float
    progress: RolloutProgress
    groups: Mapping[str, GroupProgress]
    ignored: frozenset[str]
    suspects: frozenset[str]
    """Jobs that had not passed, or had failed, at the last reconcile."""
    excused: Mapping[str, float]
    postponed: frozenset[str]
    """Jobs that count as outdated again, although they have the version."""

    @classmethod
    def resume(
        cls, members: Sequence[RolloutMember], version: Version, policy: Policy, previous: RolloutProgress, now: float
    ) -> _Rollout:
        """Continue from the stored progress, and add the groups that have a new version."""
        is_new = previous.target != version.target
        suspects = {job.name for job in previous.awaited} | ({previous.halt.job} if previous.halt else set())
        groups = {name: group for name, group in previous.groups.items() if version.groups.get(name) == group.version}
        progress = _retargeted(previous, version, members, groups) if is_new else previous
        outdated = {member.name for member in members if member.state == "outdated"}
        members, progress = _with_blocked_releases(members, progress)
        if postponed := _find_postponed(members, policy, previous):
            members = [changed(m, state="outdated") if m.name in postponed else m for m in members]
        ignored = {m.name for m in members if m.group in groups and m.state != "outdated"} & set(previous.ignored)
        for name, digest in version.groups.items():
            group_members = [member for member in members if member.group == name]
            created = (
                is_new and policy.watches_new_groups and all(member.state == "missing" for member in group_members)
            )
            modified = any(m.state == "outdated" or m.starts or m.name in suspects for m in group_members)
            if name in groups or not group_members or not (created or modified):
                continue
            current = [m for m in group_members if not (m.state in ("missing", "outdated") or m.exempt or m.starts)]
            if policy.skips_down:
                ignored |= {member.name for member in current if not member.serving} - suspects
            if name in previous.groups:  # a changed probe restarts no job, so those on trial have yet to pass
                current = [m for m in current if m.name not in suspects or m.name in previous.fallen_back]
            groups[name] = GroupProgress(version=digest, unchanged=sum(m.name not in ignored for m in current))
            if name in previous.groups and any(member.only_restarts for member in group_members):
                groups[name] = updated(groups[name], held_by=previous.groups[name].held_by)
        if policy.skips_down:
            ignored |= {member.name for member in members if member.state == "missing"}
        excused = {
            member.name: failure.at
            for member in members
            if (failure := member.failure) is not None
            if is_new or failure.excused or member.name in outdated or progress.excused.get(member.name) == failure.at
        }
        for name in groups.keys() & previous.groups.keys():
            if (retrial := _find_retrial(name, members, policy, previous, now)) != groups[name].retrial:
                groups[name] = updated(groups[name], retrial=retrial)
        return cls(members, policy, now, progress, groups, frozenset(ignored), frozenset(suspects), excused, postponed)

    def find_halt(self) -> Halt | None:
        """Return the reason to halt, if any. A crash halts permanently; a stuck or late job, until it becomes ready."""
        if self.progress.halt is not None and self.progress.halt.reason == "Failed":
            return self.progress.halt
        for member in self.members:
            if member.server_errors:
                message = f"{member.label}: {member.server_errors}"
                return Halt(reason="Failed", job=member.name, message=message, group=member.group)
        for member in self.watched():
            if member.failure is not None and member.name not in self.excused:
                message = f"{member.label}: {member.failure.message}"
                return Halt(reason="Failed", job=member.name, message=message, group=member.group)
            if member.stuck:
                return Halt(reason="Stuck", job=member.name, message=f"{member.label}: {member.stuck}")
        for step in self.open_steps():
            if step.stuck:
                return Halt(reason="Stuck", job=step.name, message=f"{step.label}: {step.stuck}")
        if (stopped := self.find_stopped()) is not None:
            message = f"{stopped.label}: was stopped before it became ready"
            return self.progress.halt or Halt(reason="Stuck", job=stopped.name, message=message)
        deadlines = self.deadlines(self.progress.awaited)
        for member in self.unready():
            if member.name in deadlines and self.now >= deadlines[member.name]:
                limit = format_duration(self.policy.timeout_seconds or 0)
                if deadlines[member.name] == member.wrong_port_at:
                    limit = f"{format_duration(WRONG_PORT_SECONDS)} (set update.readyTimeoutSeconds to wait longer)"
                detail = member.blocked or member.detail
                problem = f"not ready with the new spec within {limit}" + (detail and f": {detail}")
                return Halt(reason="TimedOut", job=member.name, message=f"{member.label}: {problem}")
        return None

    def find_stopped(self) -> RolloutMember | None:
        """Return the job that holds up the rollout, if it has been stopped since, and has not become ready yet."""
        halt, retrying = self.progress.halt, self.progress.retrying
        name = retrying or (halt.job if halt is not None else self.find_stopped_unproven())
        member = next((m for m in self.members if m.name == name and m.group in self.groups), None)
        if member is None:
            return None
        was_stopped = halt is not None and bool(retrying)
        return member if member.stopped or (was_stopped and member.state != "ready" and not member.exempt) else None

    def find_stopped_unproven(self) -> str:
        """Return an awaited job that is stopped and down, if its turn would otherwise pass to a job that is serving."""
        awaited = {job.name for job in self.progress.awaited} - self.ignored
        at_risk = {member.group for member in self.outdated() if member.serving and not member.exempt}
        down = (m for m in self.members if m.name in awaited and m.state != "outdated" and not m.serving)
        return next((member.name for member in down if member.stopped and member.group in at_risk), "")

    def find_retried(self) -> str:
        """Return the job that was stuck and is not ready yet. Any new generation retries it, and lifts its halt."""
        halt = self.progress.halt
        name = halt.job if halt is not None and halt.reason == "Stuck" else self.progress.retrying
        return name if any(member.name == name and member.state == "unready" for member in self.watched()) else ""

    def choose(self) -> Iterable[RolloutMember]:
        watched, lagging = self.watched(), self.lagging_backups()
        outdated = sorted(self.outdated(), key=self.position)
        outdated = [member for member in outdated if not (self.awaits_retrial(member) or member.in_reserve)]
        exempt = (member for member in outdated if member.exempt and not member.is_cron)
        yield from (member for member in exempt if not self.awaits_promotion(member))
        for group in self.groups:
            group_members = [member for member in watched if member.group == group]
            waiting = [member for member in outdated if member.group == group and not member.exempt]
            if any(member.backup for member in waiting):  # a gated primary may be waiting for these backups
                group_members = [member for member in group_members if member.backup or not member.gated]
            down = (
                [member for member in waiting if not member.serving] if self.releases_down(group, group_members) else []
            )
            serving = [member for member in waiting if member.serving and not _awaits_backup(member, lagging)]
            if any(_could_go_now(member) and _awaits_backup(member, lagging) for member in waiting):
                serving = [member for member in serving if not member.protected]  # it would be postponed again
            if any(m.must_wait for m in group_members) and (condemned := [m for m in serving if m.is_condemned]):
                # Waiting for a silent peer would only prolong the failure.
                serving, group_members = condemned, [member for member in group_members if not member.must_wait]
            serving.sort(key=lambda member: member.protected)
            yield from down
            yield from serving[
                : self.free_slots(group, group_members, sum(not self.is_skipped(member) for member in down))
            ]

    def are_cron_jobs_due(self) -> bool:
        """Return True once every changed service and step has passed, which also ends a crash's halt."""
        if not all(member.exempt for member in self.outdated()) or any(member.server_errors for member in self.members):
            return False
        return not self.open_steps() and all(map(self.has_passed, self.watched()))

    def open_steps(self) -> list[RolloutMember]:
        return [m for m in self.members if m.is_open_step and m.group in self.groups and m.name not in self.ignored]

    def position(self, member: RolloutMember) -> tuple[bool, bool, bool]:
        """A restart does not take the turn from a job that is trying the new version, even if it has to wait."""
        is_suspect = member.name in self.suspects
        is_trying = is_suspect and member.only_restarts and not member.untried
        return not member.backup, member.must_wait and not is_trying, not is_suspect

    def awaits_retrial(self, member: RolloutMember) -> bool:
        """A job that is down is exempt if it has the failed version anyway, or the retried job needs a ready peer."""
        retrial = self.groups[member.group].retrial if member.group in self.groups else None
        if retrial is None or retrial.job == member.name or member.state != "outdated":
            return False
        if member.serving:
            return True
        runs_version = member.only_restarts and not member.untried
        return not (runs_version or any(m.name == retrial.job and m.state == "lastReady" for m in self.members))

    def awaits_promotion(self, member: RolloutMember) -> bool:
        """Return True for a stopped job that would otherwise start with a version that only the canaries may have."""
        if not member.stopped:
            return False
        return self.canaries_left(member.group, [m for m in self.watched() if m.group == member.group]) == 0

    def releases_down(self, group: str, watched: Sequence[RolloutMember]) -> bool:
        """Return True if the group's down jobs should receive the new version now.

        Updating a down job costs no availability. However, the job is held back while the new version is in doubt,
        since it may still recover on the old version. The exception is when an updated job is waiting for a ready
        peer, because the old version may be why that peer is down.
        """
        states = {member.state for member in watched}
        if "lastReady" in states:
            return True
        in_doubt = "unready" in states or self.is_on_trial(group, watched)
        return self.canaries_left(group, watched) != 0 and (self.policy.all_at_once or not in_doubt)

    def is_on_trial(self, group: str, watched: Sequence[RolloutMember]) -> bool:
        """Return True if the group's first batch has been released but has not yet been ready for `minReadySeconds`.

        A backup that gets no requests cannot settle the verdict, so the first batch that does is on trial too.
        """
        if any(member.awaits_verdict for member in watched):
            return True
        has_begun = self.policy.min_ready_seconds > 0 and self.changed_count(group, watched) > 0
        return has_begun and not self.is_proven(group, watched)

    def free_slots(self, group: str, watched: Sequence[RolloutMember], released_down: int) -> int:
        policy = self.policy
        if policy.all_at_once:
            free = len(self.members)
        elif self.is_on_trial(group, watched):
            return 0
        else:
            free = policy.max_unavailable - sum(m.state != "ready" or bool(m.unheard_node) for m in watched)
        canaries = self.canaries_left(group, watched)
        return max((free if canaries is None else min(free, canaries)) - released_down, 0)

    def after_release(self, names: Iterable[str]) -> _Rollout:
        watched, released = self.watched(), set(names)
        groups = {
            name: updated(group, proven=self.is_proven(name, [m for m in watched if m.group == name]))
            for name, group in self.groups.items()
        }
        skipped = {member.name for member in self.members if member.name in released and self.is_skipped(member)}
        members = [changed(member, state="unready") if member.name in released else member for member in self.members]
        return changed(self, members=members, groups=groups, ignored=self.ignored | skipped)

    def batch(self, release: tuple[str, ...], halt: Halt | None, retrying: str) -> RolloutBatch:
        held = frozenset(member.name for member in self.outdated())
        unready = self.unready()
        settling = [member for member in self.watched() if member.state == "ready" and not self.has_passed(member)]
        guards_surplus = self.policy.has_surplus and halt is not None and bool(retrying)
        is_condemned = any(member.server_errors for member in self.members)
        steps = self.open_steps()
        groups = {name: updated(group, held_by=self.find_hold(name, halt)) for name, group in self.groups.items()}
        is_held = bool(held) or any(group.held_by for group in groups.values())
        if not (is_held or unready or settling or steps or guards_surplus or is_condemned):
            return RolloutBatch(RolloutProgress(target=self.progress.target), release)
        postponed = self.postponed | {m.name for m in self.members if m.untried and self.awaits_retrial(m)}
        awaited = self.awaited([*unready, *settling])
        reason: SuspensionReason | None = None
        if halt is None and steps and not (unready or settling) and all(m.is_cron for m in self.outdated()):
            reason = "Busy"
        elif halt is None and not unready:
            reason = "MinReady" if settling else "Canary"
        elif halt is None and all(member.awaits_edge for member in unready):
            reason = "Edge"
        elif halt is None and all(member.gated for member in unready) and not settling and self.has_passed_canary():
            reason = "Canary"  # the gated jobs may be waiting for the rest of that group
        elif halt is None and unready and all(member.state == "busy" for member in unready):
            reason = "Busy"
        progress = updated(
            _with_suspension(self.progress, reason, self.now),
            since=earliest(job.since for job in awaited),
            groups=groups,
            awaited=awaited,
            postponed=tuple(sorted(postponed & held)),
            ignored=tuple(sorted(self.ignored)),
            excused=dict(self.excused),
            halt=halt,
            retrying=retrying,
            fallen_back=() if halt is None else tuple(sorted(held.intersection(self.progress.fallen_back))),
        )
        checks = list(map(self.passes_at, settling))
        checks += [self.now + EVIDENCE_POLL_SECONDS for member in unready if member.awaits_edge]
        checks += [at for at in self.deadlines(awaited).values() if at > self.now]
        canaries = tuple(member.label for member in self.watched()) if reason == "Canary" else ()
        waiting_for = next(iter((*unready, *settling, *steps)), None)
        return RolloutBatch(progress, release, held, waiting_for, min(checks, default=None), canaries)

    def find_hold(self, group: str, halt: Halt | None) -> Literal["canary", "halt"] | None:
        """Removing the jobs that a canary pause or a halt has spared is no consent to the version."""
        members = [member for member in self.members if member.group == group]
        if all(member.skips_turn for member in members):
            return None
        before = self.groups[group].held_by
        behind = (m for m in members if m.state == "outdated" and not (m.exempt or m.is_cron))
        spares_jobs = any(member.name not in self.progress.fallen_back for member in behind)
        if before is None and not spares_jobs:
            return None
        left = self.canaries_left(group, [member for member in self.watched() if member.group == group])
        if left is not None and (before == "canary" or (spares_jobs and left == 0)):
            return "canary"
        return None if halt is None else "halt"

    def passes_at(self, member: RolloutMember) -> float:
        if member.awaits_evidence:
            return self.now + EVIDENCE_POLL_SECONDS
        return member.ready_since + required_ready_seconds(member, self.policy, self.groups)

    def awaited(self, unproven: Iterable[RolloutMember]) -> tuple[AwaitedJob, ...]:
        """Return the awaited jobs. A timeout starts when its job is first awaited, and restarts after a permit wait.

        An outdated suspect stays listed until it is released, so that it is not mistaken for a broken node.
        """
        started = {job.name: job.since for job in self.progress.awaited if job.since is not None}
        timed = [
            AwaitedJob(name=member.name, since=None if member.state == "busy" else started.get(member.name, self.now))
            for member in unproven
            if member.name not in self.ignored
        ]
        return (*timed, *(AwaitedJob(name=member.name) for member in self.outdated() if member.name in self.suspects))

    def deadlines(self, awaited: Iterable[AwaitedJob]) -> dict[str, float]:
        timeout = self.policy.timeout_seconds
        if timeout is None:
            return {}
        busy = {member.name for member in self.members if member.state == "busy"}
        waits = {member.name: member.extra_stop_seconds + member.edge_delay_seconds for member in self.members}
        limits = {member.name: member.wrong_port_at for member in self.members}
        return {
            job.name: min(job.since + waits.get(job.name, 0.0) + timeout, limits.get(job.name, math.inf))
            for job in awaited
            if job.since is not None and job.name not in busy
        }

    def outdated(self) -> list[RolloutMember]:
        return [member for member in self.members if member.state == "outdated"]

    def watched(self) -> list[RolloutMember]:
        """Return the jobs whose health validates the new version.

        If every job is ignored, all of them are watched until one has passed.
        """
        retried = {group.retrial.job for group in self.groups.values() if group.retrial is not None}
        current = [m for m in self.members if m.group in self.groups and m.state != "outdated"]
        current = [member for member in current if not member.exempt or member.name in retried]
        watched = [member for member in current if member.name not in self.ignored]
        if watched or self.progress.promoted or self.outdated() or any(map(self.has_passed, current)):
            return watched
        return current

    def unready(self) -> list[RolloutMember]:
        """Return the watched jobs that are not ready, and any backup jobs that a ready primary is waiting for."""
        unready = [member for member in self.watched() if member.state != "ready"]
        if any(member.serving and not member.backup for member in self.outdated()):
            unready += [member for member in self.lagging_backups() if member.group not in self.groups]
        return unready

    def lagging_backups(self) -> list[RolloutMember]:
        backups = (
            () if self.policy.all_at_once else (m for m in self.members if m.backup and not self.awaits_retrial(m))
        )
        return [m for m in backups if m.state != "ready" and not m.exempt and m.name not in self.ignored]

    def is_skipped(self, member: RolloutMember) -> bool:
        return self.policy.skips_down and not member.serving and member.name not in self.suspects

    def has_passed(self, member: RolloutMember) -> bool:
        seconds = required_ready_seconds(member, self.policy, self.groups)
        if member.awaits_evidence:
            return False
        return member.state == "ready" and (not seconds or self.now >= member.ready_since + seconds)

    def has_passed_canary(self) -> bool:
        """Return True if some group's canaries are ready, and its other jobs are waiting for a promotion."""
        watched = self.watched()
        groups = {m.group: [other for other in watched if other.group == m.group] for m in self.outdated()}
        return any(
            group in self.groups and self.canaries_left(group, members) == 0 and all(map(self.has_passed, members))
            for group, members in groups.items()
        )

    def changed_count(self, group: str, watched: Sequence[RolloutMember]) -> int:
        return max(len(watched) - self.groups[group].unchanged, 0)

    def is_proven(self, group: str, watched: Sequence[RolloutMember]) -> bool:
        """Return True if the group's first batch has passed."""
        passed = self.changed_count(group, watched) > 0 and all(map(self.has_passed, watched))
        return self.groups[group].proven or passed

    def canaries_left(self, group: str, watched: Sequence[RolloutMember]) -> int | None:
        """Return the number of canaries still to be released, or None if the rollout will not pause."""
        if not self.policy.canary or self.progress.promoted:
            return None
        if self.policy.canary_groups is not None and group not in self.policy.canary_groups:
            return None
        if self.groups[group].proven:  # a canary that has passed still counts after a stop
            watched = [*watched, *(m for m in self.members if m.group == group and m.stopped and m.state != "outdated")]
        return max(self.policy.canary - self.changed_count(group, watched), 0)


def _could_go_now(member: RolloutMember) -> bool:
    return member.state == "outdated" and member.serving and not (member.protected or member.must_wait or member.exempt)


def _awaits_backup(member: RolloutMember, lagging: Sequence[RolloutMember]) -> bool:
    """A protected backup precedes only the primaries that are protected too."""
    return not member.backup and any(member.protected or not backup.protected for backup in lagging)


def _find_postponed(members: Sequence[RolloutMember], policy: Policy, previous: RolloutProgress) -> frozenset[str]:
    """Return the released jobs that need another turn, because a peer could use theirs while they were protected.

    Merely not counting them would exceed the canaries and the first batch as soon as the protection ended.
    """
    untried = [member for member in members if member.untried and member.state != "missing"]
    if policy.all_at_once or not untried:
        return frozenset()
    postponed = {member.name for member in untried if member.name in previous.postponed or member.in_reserve}
    peers = (changed(m, state="outdated") if m.name in postponed else m for m in members)
    contested = {member.group for member in peers if _could_go_now(member)}
    contested -= {name for name, group in previous.groups.items() if group.retrial is not None}
    return frozenset(
        postponed | {m.name for m in untried if m.protected and m.state == "busy" and m.group in contested}
    )


def _find_retrial(
    group: str, members: Sequence[RolloutMember], policy: Policy, previous: RolloutProgress, now: float
) -> Retrial | None:
    """Return the job that has to succeed first, because a restart has lifted its halt without being a fix."""
    retrial, halt = previous.groups[group].retrial, previous.halt
    if policy.all_at_once or (retrial is None and halt is None and not previous.retrying):
        return None
    peers = {member.name: member for member in members if member.group == group}
    name = previous.retrying if halt is None else halt.job
    if name in peers and peers[name].only_restarts and (retrial is None or retrial.job != name):
        retrial = Retrial(job=name)
    if retrial is None or (failed := peers.pop(retrial.job, None)) is None:
        return None
    waiting = [peer for peer in peers.values() if peer.state == "outdated"]
    is_fixed = failed.state == "outdated" and not failed.only_restarts
    has_succeeded = failed.state == "ready" and now >= failed.ready_since + retrial.ready_seconds
    if is_fixed or has_succeeded or not waiting:
        return None
    has_good_peer = any(peer.untried or not peer.only_restarts for peer in waiting)
    if failed.only_restarts and failed.failure is not None and has_good_peer:
        seconds = min(round(failed.failure.ran_seconds) + RETRIAL_MARGIN_SECONDS, MAX_RETRIAL_SECONDS)
        return Retrial(job=failed.name, ready_seconds=seconds)
    return retrial


def _retargeted(
    previous: RolloutProgress,
    version: Version,
    members: Sequence[RolloutMember],
    unchanged: Mapping[str, GroupProgress],
) -> RolloutProgress:
    """Reset the progress for a new target. A halt is preserved if the group that caused it has not changed.

    That protects the jobs which have never had the failed version. If there are none, the change may be the fix.
    """
    halt = previous.halt
    failed = None if halt is None else next((m.group for m in members if m.name == halt.job), halt.group)
    spared = (m for m in members if m.group == failed and m.name not in previous.fallen_back)
    has_spared = any(member.state == "outdated" or member.untried for member in spared)
    group = unchanged.get(failed or "")
    protects = group is not None and (has_spared or group.held_by is not None)
    return RolloutProgress(
        target=version.target,
        halt=halt if protects else None,
        may_fall_back=previous.may_fall_back or not protects,
        fallen_back=previous.fallen_back if failed in unchanged else (),
    )


def _with_blocked_releases(
    members: Sequence[RolloutMember], progress: RolloutProgress
) -> tuple[Sequence[RolloutMember], RolloutProgress]:
    """Treat a released job as unready while it is blocked, so that its timeout runs.

    Once it is unblocked, the job has to be released again, and gets a new timeout.
    """
    released = {*progress.ignored, *(job.name for job in progress.awaited if job.since is not None)}
    behind = {member.name: member for member in members if member.state == "outdated" and member.name in released}
    if not behind:
        return members, progress
    blocked = {name: changed(member, state="unready") for name, member in behind.items() if member.blocked}
    unblocked = behind.keys() - blocked.keys()
    awaited = tuple(AwaitedJob(name=job.name) if job.name in unblocked else job for job in progress.awaited)
    return [blocked.get(member.name, member) for member in members], updated(progress, awaited=awaited)


def _with_suspension(progress: RolloutProgress, reason: SuspensionReason | None, now: float) -> RolloutProgress:
    if reason == (None if progress.suspended is None else progress.suspended.reason):
        return progress
    suspended = None if reason is None else Suspension(reason=reason, since=now)
    return updated(progress, suspended=suspended, suspended_seconds=progress.seconds_suspended(now))
