"""The disruption policy, which decides whether a job may be stopped, reloaded or moved now.

A job asks it before disrupting an instance, as do volumes, the planner, `plan`, `why` and `drain --dry-run`.

A job's *peers* are the other jobs from the same entry (across `count` and both replicas) or the same node service. A
ready job acquires a *permit* when it is disrupted, and holds it until it is ready again or has failed. The permit is
written in the transaction that read the peers. Write transactions are serialized, so the next job to check always sees
it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from typing import Literal, NamedTuple

from rmctl.controllers.messages import despite_protection
from rmctl.controllers.runtime.pausing import was_paused
from rmctl.controllers.workloads.disruption.causes import (
    ALL_RULES,
    CAUSES,
    CIRCUMSTANCES,
    INCIDENTAL,
    NEW_VERSION,
    ROLLED_OUT,
    Cause,
    Circumstance,
    Rule,
)
from rmctl.controllers.workloads.disruption.stop_time import longest_stop
from rmctl.controllers.workloads.expansion.bundle_jobs import run_fingerprint
from rmctl.resources import conditions, reasons
from rmctl.resources.commands import Name, quoted
from rmctl.resources.instants import rfc3339
from rmctl.resources.job_classes import awaited_entries, is_finite
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.drain import Drain, DrainSpec
from rmctl.resources.kinds.job import DeferralReason, DisruptionCause, Job, Permit, Phase
from rmctl.resources.kinds.job_fields.preemption import PREEMPTIBLE_PRIORITY
from rmctl.resources.kinds.job_fields.protection import Protection, protection_of
from rmctl.resources.kinds.migration import Strategy
from rmctl.resources.kinds.node_service import NodeService
from rmctl.resources.names import job_display_name
from rmctl.resources.reasons import PROTECTED, meaning_of
from rmctl.resources.records.clock_jump import ClockJump
from rmctl.resources.records.event import Event
from rmctl.resources.status.health import health_of
from rmctl.resources.values import changed

PERMIT_TIMEOUT_SECONDS = 600.0
"""The default for owners that do not set `update.readyTimeoutSeconds`."""
FINAL_SHARE_OF_DRAIN = 1 / 3
"""The final fraction of a forced drain's timeout, during which the drain no longer waits for permits."""
PendingChange = Literal["none", "preparing", "blocked", "halted"]
"""`preparing`: the job has yet to find out whether its new spec can run. `blocked`: that spec would not start.
`halted`: it has failed on a peer, or has been superseded."""
RolloutHold = Literal["halted", "superseded"]


@dataclass(frozen=True)
class Request:
    """A cause of disruption, with its circumstances. `causes` declares what each of them waives."""

    cause: Cause
    overlap: bool = False
    """True if the replacement becomes ready before the old instance stops."""
    relocates: bool = False
    """True for an update whose new instance will run on another node."""
    switch_only: bool = False
    forced: bool = False
    near_deadline: bool = False
    committed: bool = False
    made_at: float | None = None
    """When a user asked for a move or a backup."""

    @property
    def stored_as(self) -> DisruptionCause:
        return CAUSES[self.cause].stored_as

    @property
    def drains(self) -> bool:
        return CAUSES[self.cause].drains

    @property
    def is_ordered(self) -> bool:
        return CAUSES[self.cause].is_ordered

    @property
    def warns(self) -> bool:
        return CAUSES[self.cause].warns

    @property
    def is_unconditional(self) -> bool:
        return self.committed or CAUSES[self.cause].waives == ALL_RULES

    def during(self, drain: Drain | None, now: float) -> Request:
        """Add the circumstances of the node's drain, since any restart moves the job off the node."""
        if drain is None or not is_forced(drain):
            return self
        escalates_at = drain_escalates_at(drain)
        return changed(self, forced=True, near_deadline=escalates_at is not None and now >= escalates_at)


@dataclass(frozen=True)
class Budget:
    """Limits how many jobs in a group may be disrupted concurrently, and for how long."""

    max_unavailable: int = 1
    all_at_once: bool = False
    timeout_seconds: float = PERMIT_TIMEOUT_SECONDS
    protection: Protection | None = None
    """The bundle's protection, which each job copies to its status while it lasts."""
    protected_users: Mapping[str, Job] = field(default_factory=dict)
    """By a job's display name, the longest protected of the jobs that its new address would restart."""
    awaited_entries: frozenset[str] = frozenset()
    """The entries that another entry awaits as `completed`."""

    @classmethod
    def of(cls, owner: object) -> Budget:
        match owner:
            case Bundle():
                update = owner.spec.update
                all_at_once = update.strategy == "allAtOnce"
                protection = protection_of(owner)
                awaited = awaited_entries(owner)
                return cls(update.max_unavailable, all_at_once, update.ready_timeout_seconds, protection, {}, awaited)
            case NodeService():
                timeout = owner.spec.update.ready_timeout_seconds or PERMIT_TIMEOUT_SECONDS
                return cls(owner.spec.update.max_unavailable, timeout_seconds=timeout)
            case _:
                return cls()


class Subject(NamedTuple):
    """What the rules know about the instance or slot to be disrupted.

    A job's own reconcile takes this from the node's latest report. Everyone else has only the job's stored status.
    """

    job: Job
    node: str | None
    phase: Phase
    may_have_started: bool
    is_serving: bool
    is_unheard: bool
    pending_change: PendingChange
    keeps_spec: bool
    """A restart would leave the pending change alone."""
    is_paused: bool = False
    rollout_hold: RolloutHold | None = None
    """Why the version that the job has received must not replace the one that it is running."""
    is_condemned: bool = False
    """True if the instance passes its probe, but its version has been found to fail requests."""

    @staticmethod
    def of(job: Job) -> Subject:
        return Subject(
            job=job,
            node=job.status.node,
            phase=job.status.phase,
            may_have_started=_may_have_started(job),
            is_serving=is_serving(job),
            is_unheard=is_unheard(job),
            pending_change=pending_change_of(job, is_observed=job.status.observed_generation == job.generation),
            keeps_spec=_can_restart_unchanged(job),
            is_paused=job.status.phase in ("starting", "running") and was_paused(job),
        )

    def is_protected_from(self, request: Request) -> bool:
        """A job that is known not to be ready may be disrupted despite its protection, so that it can be fixed.

        During a flap, that takes a request that was made in the knowledge of it.
        """
        protection, flap = self.job.status.protection, self.job.status.flap
        if protection is None:
            return False
        if self.is_serving or self.is_unheard:
            return True
        return flap is not None and (request.made_at is None or request.made_at <= flap.since)


@dataclass(frozen=True)
class Proceed:
    needs_permit: bool = True
    exempt: bool = False
    """True if the request is exempt from the budget."""
    leaves_none_ready: bool = False
    """True if this is the last ready job among its peers and is not replaced first. Callers issue a warning."""


@dataclass(frozen=True)
class Wait:
    reason: Rule | Literal["Paused", "WaitingForJob"]
    """No cause waives the last two on their own. `WaitingForJob` is the hold of a rollout."""
    subject: Subject
    """The blocking job, which is still running, protected, unheard, outdated, holding a permit, not ready, or taking
    over."""
    address_of: Job | None = None
    """Set if the blocking job is protected, and would restart because it uses this job's address."""

    @property
    def job(self) -> Job:
        return self.subject.job

    @property
    def stored_as(self) -> DeferralReason:
        """A job that waits for a paused one must not look paused itself."""
        return "Busy" if self.reason == "Paused" else self.reason

    @property
    def is_brief(self) -> bool:
        """Whether the wait ends by itself, after a preparation, another job's turn or the bundle's switch."""
        if self.reason == "UpdateBlocked":
            return self.subject.pending_change == "preparing"
        return meaning_of("job", self.reason).awaits_turn


class Grant(NamedTuple):
    permit: Permit
    warnings: tuple[Event, ...] = ()


def may_disrupt(
    job: Job, siblings: Sequence[Job], request: Request, budget: Budget, together: Sequence[Job] = ()
) -> Proceed | Wait:
    """Apply `check_rules` to a job as it is stored."""
    return check_rules(Subject.of(job), siblings, request, budget, together)


def check_rules(
    subject: Subject, siblings: Sequence[Job], request: Request, budget: Budget, together: Sequence[Job] = ()
) -> Proceed | Wait:
    """Decide whether the subject may be disrupted. `siblings` are the other jobs in its bundle or node service.

    The siblings in `together` stop with the job, as its co-located jobs do in a move. All of them must be allowed, and
    they do not wait for each other's permits.
    """
    job = subject.job
    waived = waived_rules(subject, request, budget)
    if "RunningToCompletion" not in waived and (member := _find_running_gang_member(subject, siblings)) is not None:
        return Wait("RunningToCompletion", member)
    group = co_located(job, siblings) if request.stored_as == "move" else together
    stopping = {job.uid, *(member.uid for member in group)}
    others = [sibling for sibling in siblings if sibling.uid not in stopping]
    members = [Subject.of(member) for member in group if not _is_ahead(member, subject)]
    verdicts = [_evaluate(member, others, request, budget) for member in (subject, *members)]
    verdict = first_wait(verdicts) or verdicts[0]
    if subject.rollout_hold is not None and request.cause in NEW_VERSION and not request.committed:
        return _held_by_rollout(subject, verdict)
    if budget.protected_users and PROTECTED not in waived:
        for moved in _list_readdressed(subject, siblings, request, verdict):
            if (user := budget.protected_users.get(job_display_name(moved.name))) is not None:
                return Wait(PROTECTED, Subject.of(user), address_of=moved)
    return verdict


def _list_readdressed(
    subject: Subject, siblings: Sequence[Job], request: Request, verdict: Proceed | Wait
) -> list[Job]:
    """Return the jobs whose users get another address if the request goes ahead. A fix for an unready job is exempt."""
    job = subject.job
    if isinstance(verdict, Wait) and not verdict.is_brief:
        return []
    if isinstance(verdict, Wait) and verdict.reason == "Active":
        return [job, *(other for other in siblings if other.spec.role == job.spec.role)]
    is_move = request.cause in ("move", "volumeMove") and subject.may_have_started
    if is_move or (request.relocates and subject.is_serving):
        return [job, *co_located(job, siblings)]
    return []


def _held_by_rollout(subject: Subject, verdict: Proceed | Wait) -> Wait:
    """Without this, whatever ends another wait, such as a peer that an undo has repaired, would apply the version."""
    match verdict:
        case Wait(reason=reasons.PROTECTED | "NodeSilent") if verdict.subject is subject:
            return verdict
        case Wait(reason="LastReady") if subject.rollout_hold == "halted":  # the bundle reacts to this reason
            return verdict
        case _:
            return Wait("WaitingForJob", subject)


def first_wait(verdicts: Iterable[Proceed | Wait]) -> Wait | None:
    """Return the wait that speaks for a group. `Active` comes last, because it makes the bundle switch."""
    waits = [verdict for verdict in verdicts if isinstance(verdict, Wait)]
    return min(waits, key=lambda wait: (wait.is_brief, wait.reason == "Active")) if waits else None


def waived_rules(subject: Subject, request: Request, budget: Budget) -> frozenset[Rule]:
    applies: dict[Circumstance, bool] = {
        "nodeService": subject.job.spec.node_service,
        "condemned": subject.is_condemned and request.cause == "update",
        "overlap": request.overlap,
        "allAtOnce": budget.all_at_once and request.cause in ROLLED_OUT,
        "switchOnly": request.switch_only,
        "keptSpec": subject.keeps_spec and _goes_ahead_unchanged(request, subject),
        "forced": request.forced,
        "nearDeadline": request.near_deadline,
        "committed": request.committed,
    }
    return CAUSES[request.cause].waives.union(*(terms.waives for name, terms in CIRCUMSTANCES.items() if applies[name]))


def _goes_ahead_unchanged(request: Request, subject: Subject) -> bool:
    """A job is useless with a dead address, and a backup is what a careful operator takes before an undo.

    A change that does not fit on the node of the job's data can proceed only once that data has moved.
    """
    pending = subject.pending_change
    if request.cause == "volumeMove":
        deferred = subject.job.status.deferred
        return pending != "preparing" and deferred is not None and deferred.reason == "NoFit"
    if request.cause == "addresses":
        return pending != "preparing"
    return pending == "halted" and request.cause in ("backup", "scheduledBackup")


def find_own_wait(job: Job, request: Request, awaited: frozenset[str] = frozenset()) -> Wait | None:
    """Return the rule that the job itself invokes against a request, whatever the state of its siblings.

    A move or a backup needs `awaited`, the entries of the job's bundle that are awaited as `completed`.
    """
    verdict = _evaluate(Subject.of(job), (), request, Budget(awaited_entries=awaited))
    return verdict if isinstance(verdict, Wait) else None


def grant(job: Job, instance: str, request: Request, verdict: Proceed, budget: Budget, now: float) -> Grant:
    """Issue the permit for a request that the rules allow, whether the job or its volume has asked."""
    deadline = now + budget.timeout_seconds + longest_stop(job).extra_seconds
    permit = Permit(cause=request.stored_as, since=now, deadline=deadline, instance=instance, exempt=verdict.exempt)
    if not verdict.leaves_none_ready or job.spec.node_service:
        return Grant(permit)
    message = f"{job_display_name(job.name)} is {ACTIVITY[permit.cause]}, and no other job in its entry is ready"
    return Grant(permit, (Event("LastReadyDisrupted", message, "Warning"),))


def may_preempt(job: Job, priority: int) -> bool:
    """Decide whether a queued job of this priority may evict the job. By opting in, the job has waived its budget."""
    terms, own = job.status.preemption, job.spec.priority
    if terms is not None and terms.exempt:
        own = min(own, PREEMPTIBLE_PRIORITY)
    elif not job.spec.preemptible:
        return False
    is_moving = job.status.move is not None and not job.status.move.is_finished
    is_shielded = job.status.protection is not None and (terms is None or terms.preempted_for is None)
    return own < priority and not (is_moving or is_shielded)


def is_movable(job: Job, *, may_restart: bool = False) -> bool:
    """Decide whether a pool may move the job by itself. With `may_restart`, only `movable: false` prevents that."""
    if job.spec.movable is not None:
        return job.spec.movable
    return may_restart or not cost_of_move(job)


def cost_of_move(job: Job) -> str | None:
    """Return what the job's users would notice of a move, or None."""
    if job.spec.migration_strategy == "stopThenStart":
        return "it may be restarted"
    return "its address's open connections may break" if job.spec.address and not job.spec.is_standby else None


def protection_in_force(job: Job, budget: Budget, now: float, jump: ClockJump | None) -> Protection | None:
    """Return the job's or its bundle's protection, whichever ends later."""
    protections = [each for each in (protection_of(job), budget.protection) if each is not None]
    if not protections:
        return None
    longest = max(protections, key=lambda protection: protection.until).despite(jump)
    return longest if longest.until > now else None


def _is_ahead(member: Job, subject: Subject) -> bool:
    """Return True if a job of the same replica is on another node, and cannot start until the subject follows."""
    is_elsewhere = subject.node is not None and member.status.node not in (None, subject.node)
    shares_replica = member.spec.shares_replica and subject.job.status.shares_replica
    return is_elsewhere and shares_replica and member.status.phase == "starting"


def _evaluate(subject: Subject, others: Sequence[Job], request: Request, budget: Budget) -> Proceed | Wait:
    job = subject.job
    waived = waived_rules(subject, request, budget)
    if subject.is_paused and not request.is_unconditional:  # it would not stop, and the others would wait for it
        return Wait("Paused", subject)
    # A step that is only awaited may hang, so an update, a restart and a forced request still replace it.
    awaited = budget.awaited_entries if request.cause in INCIDENTAL and not request.forced else ()
    if "RunningToCompletion" not in waived and _must_finish(job, awaited) and subject.may_have_started:
        return Wait("RunningToCompletion", subject)
    if PROTECTED not in waived and subject.is_protected_from(request):
        return Wait(PROTECTED, subject)
    if "NodeSilent" not in waived and subject.is_unheard:
        return Wait("NodeSilent", subject)
    if not subject.is_serving:
        return Proceed(needs_permit=False)
    if "UpdateBlocked" not in waived and subject.pending_change != "none":
        return Wait("UpdateBlocked", subject)
    peers = peers_of(job, others, with_stopped=request.stored_as == "move")
    is_last = bool(peers) and not request.overlap and not any(map(is_available, peers))
    if "Busy" not in waived:
        other_replica, same_group = _permit_holders(job, others)
        if other_replica or len(same_group) >= budget.max_unavailable:
            return Wait("Busy", Subject.of((other_replica or same_group)[0]))
        if is_last and same_group and not (request.forced or job.spec.node_service):
            return Wait("Busy", Subject.of(same_group[0]))  # unlike `LastReady`, this wait ends by itself
    if is_last and "LastReady" not in waived:
        return Wait("LastReady", Subject.of(peers[0]))
    if "Active" not in waived and (successor := find_successor(job, others)) is not None:
        return _find_wait_for_switch(job, others) or Wait("Active", Subject.of(successor))
    return Proceed(exempt="Busy" in waived, leaves_none_ready=is_last)


def is_protected(job: Job) -> bool:
    """Like `Subject.is_protected_from`, for a job's owner, which sees only a summary of the status."""
    return job.status.protection is not None and may_be_ready(job)


def may_be_ready(job: Job) -> bool:
    return is_serving(job) or is_unheard(job) or job.status.flap is not None


def pending_change_of(job: Job, *, is_observed: bool) -> PendingChange:
    """`is_observed` is True if the job's status reflects its current spec."""
    status = job.status
    if is_observed:
        is_preparing = _is_deferred_to_prepare(job)
    else:
        is_preparing = status.run_fingerprint not in ("", run_fingerprint(job.spec))
    if is_preparing:
        return "preparing"
    if is_held_by_halt(job):
        return "halted"
    return "blocked" if _is_update_blocked(job) else "none"


def is_held_by_halt(job: Job) -> bool:
    """Return True if the job has received the new spec, but a halt keeps it from applying it."""
    return job.status.deferred is not None and job.status.deferred.halted


def is_preparing_update(job: Job) -> bool:
    """Return True if a switch would make the update begin again. It does not once the update's move has begun."""
    return _is_deferred_to_prepare(job) and conditions.find(job.status.conditions, "Moving") is None


def _is_deferred_to_prepare(job: Job) -> bool:
    return job.status.deferred is not None and meaning_of("job", job.status.deferred.reason).is_preparation


def _is_update_blocked(job: Job) -> bool:
    deferred = job.status.deferred
    if deferred is None:
        return False
    return deferred.halted or meaning_of("job", deferred.reason).cannot_start or bool(deferred.needs)


def _can_restart_unchanged(job: Job) -> bool:
    return job.status.kept_generation is not None and not awaits_older_instance(job)


def awaits_older_instance(job: Job) -> bool:
    """An older instance that may be alive keeps any spec from starting."""
    return job.status.deferred is not None and job.status.deferred.reason == "WaitingForNode"


def find_start_problem(job: Job) -> str | None:
    """Return why a job that is stopped now could not start again, as a clause to follow "because", or None."""
    deferred = job.status.deferred
    if deferred is None or not _is_update_blocked(job) or _can_restart_unchanged(job):
        return None
    return f"its update is deferred: {deferred.message}"


def find_successor(job: Job, others: Sequence[Job]) -> Job | None:
    """Return the job's counterpart if stopping the job would disable the active replica, and the standby is fit."""
    if not is_vital(job) or job.spec.is_standby or job.spec.failover_seconds is None:
        return None
    vital = [other for other in others if other.spec.is_standby and is_vital(other)]
    available = {
        other.spec.entry: other for other in vital if is_available(other) and other.spec.active and not other.deleting
    }
    peers = peers_of(job, others, with_stopped=False)
    is_covered = any(peer.spec.role == job.spec.role and peer.spec.active and is_available(peer) for peer in peers)
    if is_covered or any(other.spec.entry not in available for other in vital):
        return None
    return available.get(job.spec.entry)


def is_vital(job: Job) -> bool:
    """Return True if the job's replica needs the job's entry in order to serve."""
    return job.spec.replica is not None and job.spec.replica.vital


def _find_wait_for_switch(job: Job, others: Sequence[Job]) -> Wait | None:
    """A switch takes the traffic away from the whole replica, and restarts its jobs with `onDemotion: restart`."""
    replica = (other for other in others if other.spec.role == job.spec.role and not other.deleting)
    affected = (other for other in replica if is_protected(other) or other.spec.on_demotion == "restart")
    return first_wait(_evaluate(Subject.of(other), (), Request("plannedSwitch"), Budget()) for other in affected)


def is_available(job: Job) -> bool:
    return is_serving(job) and job.status.disruption is None


def _permit_holders(job: Job, others: Sequence[Job]) -> tuple[list[Job], list[Job]]:
    """Return the permit holders in the other replica, and the permit holders in the job's own group."""
    holders = [other for other in others if other.status.disruption is not None]
    if job.spec.node_service:  # jobs on nodes that the service is leaving do not use up the budget
        holders = [holder for holder in holders if not holder.deleting]
    other_replica = [holder for holder in holders if holder.spec.role != job.spec.role]
    return other_replica, [holder for holder in holders if is_same_group(job, holder)]


def move_request(
    job: Job, siblings: Sequence[Job], *, forced: bool, drain: DrainSpec | None = None, made_at: float | None = None
) -> Request:
    """Build the disruption request for a move. It counts as overlapping only if every co-located job's move overlaps.

    A job that has not started moving will use the strategy of `drain`, unless it is on a private network.
    """

    def strategy(member: Job) -> Strategy:
        move = member.status.move
        if move is not None and not move.is_finished:
            return move.strategy
        if drain is None or member.spec.network is not None:
            return member.spec.migration_strategy
        return drain.strategy_of(job_display_name(member.name)) or member.spec.migration_strategy

    overlap = "stopThenStart" not in map(strategy, (job, *co_located(job, siblings)))
    return Request("move", overlap=overlap, forced=forced, made_at=made_at)


def is_serving(job: Job) -> bool:
    """Return True if the job has a ready instance, even one started from an older spec."""
    if job.status.phase != "running":
        return False
    ready = conditions.find(job.status.conditions, "Ready")
    return job.status.kept or (ready is not None and ready.status == "True")


def is_unheard(job: Job) -> bool:
    """Return True if the job's instance may be ready, but its node is not responding."""
    if job.status.phase not in ("starting", "running"):
        return False
    ready = conditions.find(job.status.conditions, "Ready")
    return ready is not None and ready.reason == "NodeSilent" and ready.status == "Unknown"


def is_running_to_completion(job: Job, awaited: Collection[str] = ()) -> bool:
    """Return True if the job is finite work, and may already have started."""
    return _must_finish(job, awaited) and _may_have_started(job)


def _must_finish(job: Job, awaited: Collection[str]) -> bool:
    """An instance that was not started by the job's schedule is no run of it, and may never end."""
    was_service = job.spec.schedule is not None and job.status.schedule is None and not job.spec.run_to_completion
    return is_finite(job.spec, awaited) and not was_service


def _may_have_started(job: Job) -> bool:
    return job.status.phase in ("starting", "running") and (job.status.instance_id or job.status.tasks) is not None


def _find_running_gang_member(subject: Subject, siblings: Sequence[Job]) -> Subject | None:
    """Return a running member of the subject's gang, preferably the subject. Disrupting one member stops them all."""
    job = subject.job
    if job.spec.gang_size is None:
        return None
    others = (Subject.of(other) for other in siblings if other.status.phase == "running" and is_same_group(job, other))
    for member in chain((subject,), others):
        if member.phase == "running" and member.job.status.gang is not None and not member.job.deleting:
            return member
    return None


def is_same_group(job: Job, other: Job) -> bool:
    return job.spec.node_service or other.spec.entry == job.spec.entry


def peers_of(job: Job, siblings: Sequence[Job], *, with_stopped: bool) -> list[Job]:
    """Return the jobs that could serve in place of this job.

    Jobs stopped by an operator are included only if `with_stopped` is set, so that they do not block updates forever.
    """
    return [
        other
        for other in siblings
        if not other.deleting and is_same_group(job, other)
        if other.status.phase != "completed" and other.spec.schedule is None and other.spec.gang_size is None
        if with_stopped or other.spec.active or is_serving(other)
    ]


def co_located(job: Job, siblings: Sequence[Job]) -> list[Job]:
    """Return the siblings that must share a node with this job."""
    names = job.spec.co_locate_with
    return [other for other in siblings if other.spec.role == job.spec.role and other.spec.job_name in names]


def is_forced(drain: Drain) -> bool:
    """An interruption counts as a forced drain."""
    return drain.is_active and (drain.spec.force or drain.status.force)


def is_spared(job: Job, siblings: Sequence[Job], budget: Budget, now: float) -> bool:
    """Return True if a precautionary drain must not force the job, since that would cost work, data or a protection."""

    def has_stake(member: Job) -> bool:
        if is_finite(member.spec, budget.awaited_entries):
            return True
        if member.data_node is not None or member.spec.data_node is not None or member.spec.volumes:
            return True
        is_address_needed = job_display_name(member.name) in budget.protected_users
        return is_address_needed or bool(member.status.protection or protection_in_force(member, budget, now, None))

    return any(map(has_stake, (job, *co_located(job, siblings))))


def drain_escalates_at(drain: Drain) -> float | None:
    """Return the Unix time at which a forced drain stops waiting for permits."""
    started, ends_at = drain.status.started, drain.status.ends_at
    return None if started is None or ends_at is None else ends_at - (ends_at - started) * FINAL_SHARE_OF_DRAIN


ACTIVITY: dict[DisruptionCause, str] = {
    "update": "being updated",
    "restart": "restarting",
    "reload": "reloading its files",
    "addresses": "restarting with new addresses",
    "move": "moving",
    "stop": "being stopped",
    "deletion": "being deleted",
    "eviction": "being evicted",
    "schedule": "starting its next run",
}


def explain(wait: Wait, cause: DisruptionCause) -> str:
    """Describe what the job is waiting for and how to proceed. The caller prefixes this with "is waiting: "."""
    name, permit = job_display_name(wait.job.name), wait.job.status.disruption
    match wait.reason:
        case "RunningToCompletion":
            stop = quoted("stop", Name(wait.job.ref), "--now")
            return f"{name} has not completed yet; run {stop} to stop it{despite_protection(wait.job)}"
        case reasons.PROTECTED:
            protection = wait.job.status.protection
            assert protection is not None
            holder = wait.job.ref if protection.by == str(wait.job.ref) else wait.job.belongs_to
            clear = quoted("protect", holder, "--clear")
            if wait.address_of is not None:
                name = f"a new address of {job_display_name(wait.address_of.name)} would restart {name}, which"
            return f"{name} is protected until {rfc3339(protection.until)}; run {clear} to proceed now"
        case "NodeSilent":
            return f"{wait.subject.node}, which runs {name}, is not responding and must return or be declared lost"
        case "UpdateBlocked":
            if wait.is_brief:
                return f"{name} is preparing its update, which goes first"
            why = quoted("why", wait.job.ref)
            return f"{name} has a pending update that must proceed or be undone first; see {why}"
        case "Paused":
            return f"{name} {health_of(wait.job).message}"
        case "WaitingForJob":
            if wait.subject.rollout_hold == "superseded":
                why = quoted("why", wait.job.belongs_to)
                return f"its pending update is waiting for its turn in the rollout; see {why}"
            return "the rollout has halted"
        case "Busy":
            activity = cause if permit is None else permit.cause
            end = "exit" if activity in ("stop", "deletion") else "be ready again"
            return f"{name} is {ACTIVITY[activity]} and must {end} first"
        case "Active":
            return f"its replica is active, so the bundle first switches to {name}"
        case "LastReady":
            obstacle = f"it is the last ready job, and {name} is not ready"
            if cause == "move":
                return f"{obstacle}; use --force to proceed with downtime"
            return f"{obstacle}; use `update.strategy: allAtOnce` to proceed with downtime"
