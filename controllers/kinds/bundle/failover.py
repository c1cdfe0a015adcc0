"""Decides which of a bundle's replicas is active.

A replica is *fit* if each of its vital entries has a ready job on a node that is being heard. With `failover`, an unfit
replica yields to a fit standby. Without it, a replica yields only where its users would otherwise have no address.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from rmctl.controllers.kinds.bundle.view import SCHEDULED_PHASES, BundleView, ready_of
from rmctl.controllers.runtime.pausing import was_paused
from rmctl.controllers.workloads.disruption.policy import (
    Budget,
    is_available,
    is_preparing_update,
    is_serving,
    protection_in_force,
)
from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob
from rmctl.controllers.workloads.expansion.traffic_fields import is_service
from rmctl.controllers.workloads.move_phases import handover_grace_ends_at
from rmctl.resources.conditions import Condition, condition, find
from rmctl.resources.instants import next_after, rfc3339
from rmctl.resources.kinds.bundle import Bundle
from rmctl.resources.kinds.failover import Active, SwitchReason, other_role
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.job_fields.references import READY
from rmctl.resources.model import updated
from rmctl.resources.names import job_display_name
from rmctl.resources.records.event import Event
from rmctl.resources.status.endings import has_completed
from rmctl.resources.values import changed

STARTUP_SECONDS = 60.0
HOLD_SECONDS, HELD_UNFIT_SECONDS = 60.0, 15.0
"""The hold-down after a switch, and the unfitness that overrides it. An exit always does."""
TERMS_PER_EPOCH = 1_000_000


class Gap(NamedTuple):
    """A vital entry that has no usable job in a replica."""

    entry: str
    reason: SwitchReason
    message: str
    has_node: bool = True


@dataclass(frozen=True)
class FailoverPlan:
    active: Active | None = None
    vital: frozenset[str] = frozenset()
    """The entries that a replica needs in order to serve."""
    is_automatic: bool = False
    condition: Condition | None = None
    events: tuple[Event, ...] = ()
    next_check: float | None = None
    held_back: str = ""
    """Why the active replica cannot serve, while a recent switch is holding back the next one."""
    unserved: frozenset[str] = frozenset()
    """The entries that have no usable job meanwhile."""

    @property
    def role(self) -> str:
        return "primary" if self.active is None else self.active.role


NO_FAILOVER = FailoverPlan()


def plan_failover(
    bundle: Bundle, expected: Sequence[ExpectedJob], view: BundleView, now: float, stand_ins: Sequence[Job] = ()
) -> FailoverPlan:
    """`stand_ins` are the jobs of a removed, active backup that keep running until the primary has passed."""
    before = bundle.status.active
    if before is None and bundle.spec.replica_count == 1:
        return NO_FAILOVER
    active = before or Active(role=view.used_role, since=now)
    active = updated(active, term=max(active.term, view.epoch * TERMS_PER_EPOCH), request=None)
    replicas = _Replicas(expected, view, now)
    gaps, standby_gaps = replicas.assess(active.role)
    active = _track(active, replicas, gaps, now)
    events: list[Event] = []
    request = before and before.request
    if request and request.role != active.role and standby_gaps and not request.force:
        events.append(Event("SwitchRefused", f"not switched: {standby_gaps[0].message}", "Warning"))
    cause = _find_cause(bundle, active, replicas, gaps, is_standby_fit=not standby_gaps)
    if stand_ins and (standby_gaps or replicas.can_stand_in(stand_ins, active.proven)):
        cause = None  # there would be no switching back
    if cause is not None:
        (reason, message), role = cause, other_role(active.role)
        active = Active(role=role, term=active.term + 1, since=now, reason=reason, message=message)
        gaps, standby_gaps = replicas.assess(role)
        active = _track(updated(active, proven=tuple(sorted(replicas.vital))), replicas, gaps, now)
        event = Event("Switched", f"the {role} replica is active in term {active.term}: {message}")
        events.append(changed(event, severity="Warning") if reason in ("Exited", "NotReady", "Overdue") else event)
    problem = standby_gaps[0].message if standby_gaps and bundle.spec.replica_count == 2 else ""
    if (unfit := active.unfit_since) is not None:
        replicas.checks += [unfit + HELD_UNFIT_SECONDS, unfit + STARTUP_SECONDS, active.since + HOLD_SECONDS]
    held_back = "" if standby_gaps else _describe_hold(active, replicas, gaps)
    return FailoverPlan(
        updated(active, standby_problem=problem),
        replicas.vital,
        replicas.after_seconds is not None,
        _standby_condition(bundle, problem) if replicas.after_seconds is not None else None,
        tuple(events),
        next_after(now, replicas.checks),
        held_back,
        frozenset(gap.entry for gap in gaps if held_back),
    )


def _describe_hold(active: Active, replicas: _Replicas, gaps: Sequence[Gap]) -> str:
    """A proven entry's gap outlasts a reconcile with a fit standby only because of the hold-down."""
    gap = next((gap for gap in gaps if gap.entry in active.proven), None)
    if gap is None or replicas.after_seconds is None or active.unfit_since is None:
        return ""
    until = min(active.unfit_since + HELD_UNFIT_SECONDS, active.since + HOLD_SECONDS)
    return f"{gap.message}; after the last switch, the next is held back until {rfc3339(int(until))}"


def with_held_switch(ready: Condition, plan: FailoverPlan) -> Condition:
    """The jobs on an overdue node still count as running, so only this says that the bundle does not serve."""
    if not plan.held_back:
        return ready
    if ready.status == "True":
        return condition("Ready", False, "SwitchHeld", f"is not serving: {plan.held_back}")
    return updated(ready, message=f"{ready.message}; {plan.held_back}")


def _track(active: Active, replicas: _Replicas, gaps: Sequence[Gap], now: float) -> Active:
    ready = {entry for entry in replicas.vital if any(map(is_serving, replicas.jobs(active.role, entry)))}
    proven = tuple(sorted(ready | replicas.vital.intersection(active.proven)))
    return updated(active, proven=proven, unfit_since=(active.unfit_since or now) if gaps else None)


def _find_cause(
    bundle: Bundle, active: Active, replicas: _Replicas, gaps: Sequence[Gap], *, is_standby_fit: bool
) -> tuple[SwitchReason, str] | None:
    """Return the reason to switch now, if there is one."""
    own, request = replicas.jobs(active.role), bundle.status.active and bundle.status.active.request
    if bundle.spec.replica_count == 1:
        is_due = active.role == "backup" and (is_standby_fit or not any(map(is_serving, own)))
        return ("Removed", "the bundle no longer has a backup") if is_due else None
    if request and request.role != active.role and (is_standby_fit or request.force):
        return "Requested", f"{'forced' if request.force else 'requested'} by {request.by}"
    if not is_standby_fit or not replicas.vital:
        return None
    if gap := next((gap for gap in gaps if _counts(gap, active, replicas)), None):
        return gap.reason, gap.message
    for job in own:
        deferred = job.status.deferred
        if deferred and deferred.reason == "Active" and replicas.can_take_over(other_role(active.role), deferred.cause):
            if any(_is_newly_protected(each, bundle, replicas) for each in own):
                return None  # the request predates that, and is about to be withdrawn unless it is forced
            return "Planned", f"before the {deferred.cause} of {job_display_name(job.name)}"
    return None


def _is_newly_protected(job: Job, bundle: Bundle, replicas: _Replicas) -> bool:
    is_unaware = job.status.protection is None and is_serving(job) and not was_paused(job)
    return is_unaware and protection_in_force(job, Budget.of(bundle), replicas.now, replicas.clock_jump) is not None


def _counts(gap: Gap, active: Active, replicas: _Replicas) -> bool:
    """Return False while the entry is still given time to start, or a recent switch holds the next one back."""
    now = replicas.now
    unfit_seconds = now - (active.unfit_since or now)
    if replicas.after_seconds is None:
        return gap.entry in active.proven or not gap.has_node or unfit_seconds >= STARTUP_SECONDS
    if gap.entry not in active.proven:
        return unfit_seconds >= STARTUP_SECONDS
    is_held = active.reason != "Initial" and now < active.since + HOLD_SECONDS
    return not is_held or gap.reason == "Exited" or unfit_seconds >= HELD_UNFIT_SECONDS


def _standby_condition(bundle: Bundle, problem: str) -> Condition | None:
    if problem:
        return condition("NoStandby", True, "NoStandby", f"has no ready standby: {problem}")
    return find(bundle.status.conditions, "NoStandby") and condition("NoStandby", False, "Ready", "has a ready standby")


class _Replicas:
    """Assesses the two replicas. `checks` collects the times at which the verdict could change without a write."""

    def __init__(self, expected: Sequence[ExpectedJob], view: BundleView, now: float) -> None:
        self._view, self.now, self.clock_jump = view, now, view.clock_jump
        self._jobs = [job for job in view.jobs if not job.deleting]
        self.after_seconds = expected[0].spec.failover_seconds
        self.checks: list[float] = []
        wanted = {job.name: job.spec.active and not has_completed(job) for job in self._jobs}
        services = [job.spec for job in expected if is_service(job.spec) and wanted.get(job.key.wire, job.spec.active)]
        services = [spec for spec in services if not spec.is_over(now)]
        used = {reference.job for reference in view.references}
        vital = [
            spec
            for spec in services
            if spec.requirements.essential or spec.routed or spec.address or {spec.entry, spec.job_name} & used
        ]
        self.vital = frozenset(spec.entry for spec in vital or services)

    def jobs(self, role: str, entry: str = "") -> list[Job]:
        return [job for job in self._jobs if job.spec.role == role and entry in ("", job.spec.entry)]

    def assess(self, role: str) -> tuple[list[Gap], list[Gap]]:
        """Return the gaps of the active replica, and those of the standby."""
        standby = other_role(role)
        find_gaps = self._lost_entries if self.after_seconds is None else self._unfit_entries
        lacking = (entry for entry in sorted(self.vital) if not any(map(self._could_serve, self.jobs(standby, entry))))
        return list(find_gaps(role)), [self._gap(standby, entry) for entry in lacking]

    def can_take_over(self, role: str, cause: str) -> bool:
        """Return True if every job knows the current term, and none that the replica needs is about to stop.

        If both replicas have an update, the standby's goes first. Each switch would restart its preparation.
        """
        vital = (job for job in self.jobs(role) if job.spec.entry in self.vital)
        if cause == "update" and any(map(is_preparing_update, vital)):
            return False
        is_settled = all(job.status.observed_generation == job.generation for job in self._jobs)
        return is_settled and all(any(map(is_available, self.jobs(role, entry))) for entry in self.vital)

    def can_stand_in(self, jobs: Sequence[Job], entries: Sequence[str]) -> bool:
        """Return True if these jobs serve all of the entries, and none of them has asked for a switch."""
        if any(job.status.deferred is not None and job.status.deferred.reason == "Active" for job in jobs):
            return False
        usable = (job for job in jobs if self._keeps_serving(job) and not self._lacks_keepalived(job))
        served = {job.spec.entry for job in usable if not self._is_overdue(job)}
        return bool(served) and served.issuperset(entries)

    def _could_serve(self, job: Job) -> bool:
        facts = self._view.hearing.facts.get(job.status.node or "")
        is_overdue = facts is not None and bool(facts.pace_seconds) and self.now >= facts.overdue_at
        return is_serving(job) and job.spec.active and not is_overdue and not self._lacks_keepalived(job)

    def _lacks_keepalived(self, job: Job) -> bool:
        facts = self._view.hearing.facts.get(job.status.node or "")
        return facts is not None and any(rank.stopped and rank.ip == job.spec.floating_ip for rank in facts.ranks)

    def _unfit_entries(self, role: str) -> Iterator[Gap]:
        for entry in sorted(self.vital):
            ready = (job for job in self.jobs(role, entry) if self._keeps_serving(job) or _is_silent(job))
            if all(self._is_overdue(job) or self._lacks_keepalived(job) for job in ready):
                yield self._gap(role, entry)

    def _lost_entries(self, role: str) -> Iterator[Gap]:
        """A ready list needs a ready job, an address one that is not between attempts, and anything else a node."""
        for entry in sorted(self.vital):
            jobs = self.jobs(role, entry)
            names = {entry, *(job.spec.job_name for job in jobs)}
            fields = {reference.field for reference in self._view.references if reference.job in names}
            phases = SCHEDULED_PHASES if fields else (*SCHEDULED_PHASES, "backoff")
            is_new = any(job.status.phase == "pending" and not job.status.plans for job in jobs) or not jobs
            has_node = is_new or any(job.status.phase in phases for job in jobs)
            if not has_node or (READY in fields and not any(map(self._keeps_serving, jobs))):
                yield self._gap(role, entry)._replace(has_node=has_node)

    def _keeps_serving(self, job: Job) -> bool:
        """A handover makes its job unready for a moment. A switch would discard the output that it is preserving."""
        if is_serving(job):
            return True
        ends_at = handover_grace_ends_at(job.status, self.after_seconds)
        if ends_at is None or self.now >= ends_at:
            return False
        self.checks.append(ends_at)
        return True

    def _is_overdue(self, job: Job) -> bool:
        """The witnesses are the other replica's nodes."""
        hearing = self._view.hearing
        facts = hearing.facts.get(job.status.node or "")
        if facts is None:
            return False
        others = (each for each in self.jobs(other_role(job.spec.role)) if each.spec.entry in self.vital)
        witnesses = [
            each for other in filter(is_serving, others) if (each := hearing.facts.get(other.status.node or ""))
        ]
        ready = ready_of(job) if _is_silent(job) else None
        silent_since = None if ready is None else ready.last_transition_time
        verdict = hearing.judge(
            facts, witnesses, self.now, self.after_seconds or job.spec.failover_seconds or 0.0, silent_since
        )
        if verdict.next_check is not None:
            self.checks.append(verdict.next_check)
        return verdict.is_overdue

    def _gap(self, role: str, entry: str) -> Gap:
        jobs = self.jobs(role, entry)
        name = job_display_name(jobs[0].name) if len(jobs) == 1 else f"every job of {entry} in the {role} replica"
        if stranded := next(filter(self._lacks_keepalived, filter(is_serving, jobs)), None):
            return Gap(entry, "NotReady", f"keepalived is not running on {stranded.status.node}, which runs {name}")
        if unheard := next((job for job in jobs if job.spec.active and (is_serving(job) or _is_silent(job))), None):
            name = job_display_name(unheard.name)
            return Gap(entry, "Overdue", f"{unheard.status.node}, which runs {name}, is not being heard")
        if any(map(_is_still_running, jobs)) or not any(job.status.ever_ran for job in jobs):
            return Gap(entry, "NotReady", f"{name} is not ready")
        return Gap(entry, "Exited", f"{name} has stopped running")


def _is_silent(job: Job) -> bool:
    ready = ready_of(job)
    return job.status.phase == "running" and ready is not None and ready.reason == "NodeSilent"


def _is_still_running(job: Job) -> bool:
    """A restart for new addresses does not count as an exit, so that it cannot follow a switch with another."""
    status, permit = job.status, job.status.disruption
    is_running = status.phase == "running" and (status.ready_at is not None or status.last_exit is None)
    return is_running or (permit is not None and permit.cause == "addresses")
