"""The status of a bundle: counts, resilience, and its conditions."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from rmctl.controllers.disruption import is_serving
from rmctl.controllers.kinds.bundle.members import lacking_members, on_one_node, replaceable
from rmctl.controllers.kinds.bundle.rollout import RolloutPlan
from rmctl.controllers.kinds.bundle.view import Domain, is_ready, ready_of
from rmctl.controllers.messages import counted, dormant, fix_and_restart
from rmctl.resources import conditions
from rmctl.resources.conditions import Condition, condition
from rmctl.resources.kinds.bundle import Broken, Bundle, JobCounts, ResiliencePolicy
from rmctl.resources.kinds.job import Job, JobSpec, Verdict
from rmctl.resources.names import JobKey

STALLED = {"RestartCeiling": "RestartCeiling", "InvalidSpec": "InvalidSpec", "Dropped": "JobDropped"}
"""The reason of the bundle's Stalled condition, by the terminal reason of a job."""
LACKING = ("DataLost", "NoProgram", "NoImage", "NotShared", "FilesRefused")
"""Reasons of jobs that wait for a person, and go on by themselves then."""
WORST = ("CrashLooping", *LACKING, "NoFit", "Recovering", "NodeSilent", "Paused")
"""Reasons of jobs that the bundle takes over, the worst first."""
BUNDLE_REASONS = {"NotReady": "Recovering", "Broken": "Recovering"}
COMPLIES = "both copies comply with the policy"
DOWN = ("backoff", "dropped")
"""Phases in which a backup job that should run does not, and is not starting."""


class Breakage(NamedTuple):
    status: Broken
    verdict: Verdict


def counts(jobs: Sequence[Job], missing: int = 0) -> JobCounts:
    """`missing` is the number of jobs that are not created yet."""
    services = _services(jobs)
    phases = [job.status.phase for job in services]
    return JobCounts(
        total=len(jobs) + missing,
        running=sum(is_serving(job) and (is_ready(job) or job.status.kept) for job in services),
        waiting=phases.count("pending"),
        dormant=phases.count("dormant"),
        dropped=phases.count("dropped"),
        completed=phases.count("completed"),
        moving=sum(conditions.find(job.status.conditions, "Moving") is not None for job in jobs),
        scheduled=len(jobs) - len(services),
    )


def _services(jobs: Sequence[Job]) -> list[Job]:
    """Without the jobs by the clock: whether one of these runs, or its last run failed, says nothing of the bundle."""
    return [job for job in jobs if not job.spec.by_clock]


def find_broken(bundle: Bundle, jobs: Sequence[Job], now: float) -> Breakage | None:
    """The essential job that is given up and so breaks the bundle. A changed bundle starts afresh."""
    ended = [job for job in jobs if job.spec.requirements.essential and gave_up(bundle, job)]
    if not ended:
        return None
    before = bundle.status.broken
    names = [people(job) for job in ended]
    if before is not None and before.job in names:
        ended = [job for job in ended if people(job) == before.job]
    job = ended[0]
    verdict, text = job.status.verdict, job.status.terminal or ""
    assert verdict is not None
    since = before.since if before is not None and (before.job, before.reason) == (people(job), text) else now
    return Breakage(Broken(since=since, reason=text, job=people(job)), verdict)


def gave_up(bundle: Bundle, job: Job) -> bool:
    """Whether the job was given up under the present generation of the bundle."""
    return job.status.verdict is not None and _is_current(bundle, job) and not job.deleting


def _is_current(bundle: Bundle, job: Job) -> bool:
    """Whether the job has seen the present generation of the bundle: a restart or a change gives it another try."""
    return job.status.history_generation >= bundle.generation


def people(job: Job) -> str:
    return JobKey(job.spec.bundle, job.spec.role, job.spec.job_name).people


def ready_condition(
    bundle: Bundle,
    jobs: Sequence[Job],
    numbers: JobCounts,
    broken_by: Breakage | None,
    plan: RolloutPlan,
    problem: str,
) -> Condition:
    summary = _describe_counts(numbers) + lacking_members(bundle, jobs)
    if broken_by is not None:
        cause = broken_by.verdict.message
        return condition("Ready", False, "Broken", f"is broken by {broken_by.status.job}: {cause}")
    if problem:
        reason = "RollingOut" if jobs else "Starting"
        return condition("Ready", False, reason, f"cannot be expanded into jobs: {problem}")
    dropped = [people(job) for job in jobs if gave_up(bundle, job)]
    if dropped:
        return condition("Ready", False, "JobDropped", f"{summary}; given up: {', '.join(dropped)}")
    services = _services(jobs)
    reasons = [_reason(job) for job in services]
    worst = next((reason for reason in WORST if reason in reasons), None)
    if worst is not None:
        status = None if worst == "NodeSilent" else False
        return condition("Ready", status, worst, summary + _warnings(worst, services, plan))
    if plan.rolling:
        done = f"{plan.rollout.updated} of {plan.rollout.total} jobs run the new spec"
        progress = "; ".join(filter(None, (done, plan.progress, plan.waiting)))
        message = f"has halted: {plan.failed}" if plan.failed else progress
        return condition("Ready", False, "RollingOut", message)
    if numbers.total != len(jobs) or not all(map(is_ready, services)):
        return condition("Ready", False, "Starting", summary)
    if numbers.scheduled and numbers.dormant == len(services):
        return condition("Ready", True, "Scheduled", summary + _failed_runs(jobs))
    if numbers.dormant == numbers.total:
        return condition("Ready", True, "Dormant", dormant(people(jobs[0])))
    if numbers.completed == numbers.total:
        return condition("Ready", True, "Completed", "all jobs completed" if numbers.total > 1 else "its job completed")
    details = _restarts(services) + _zones(services) + _failed_runs(jobs)
    return condition("Ready", True, "AllRunning", summary + details)


def _failed_runs(jobs: Sequence[Job]) -> str:
    """The jobs by the clock whose last run failed or did not start."""
    clocks = ((job.spec.job_name, job.status.schedule) for job in jobs)
    failed = [name for name, clock in clocks if clock is not None and clock.problem is not None]
    return f"; last run failed: {', '.join(failed)}" if failed else ""


def _warnings(reason: str, jobs: Sequence[Job], plan: RolloutPlan) -> str:
    breaks = reason == "CrashLooping" and any(map(_next_exit_breaks, jobs))
    text = "; one more exit breaks it" if breaks else ""
    if reason == "NoFit" and plan.progress and not plan.backup_problem:
        text += f"; {plan.progress}"
    if plan.backup_problem:
        text += f"; the primary keeps its old spec until the backup is ready: {plan.backup_problem}"
    if plan.waiting:
        text += f"; {plan.waiting}"
    return text


def deletion_way_out(jobs: Sequence[Job]) -> str:
    """What helps a job whose deletion waits for a silent node; empty if there is none."""
    for job in jobs:
        if blocker := job.blocker_for("Deleting"):
            return f"; {people(job)} {blocker}"
    return ""


def available_condition(bundle: Bundle, jobs: Sequence[Job], missing: Sequence[JobSpec] = ()) -> Condition | None:
    """Whether one copy runs completely, without its non-essential jobs. None if no job is meant to run.

    Of an entry with `count` one job is enough. `missing` are the specs of jobs that are not created yet.
    """
    counted_in = [job for job in jobs if job.status.phase not in ("dormant", "completed") and not job.spec.by_clock]
    copies = {
        role: list(_needed([job for job in counted_in if job.spec.role == role], replaceable(bundle)))
        for role in ("primary", "backup")
    }
    incomplete = {one.role for one in missing if one.active and one.requirements.essential and not one.by_clock}
    if not any(copies.values()) and not incomplete:
        return None
    complete = {role: needed for role, needed in copies.items() if needed and role not in incomplete}
    for role, reason in (("primary", "PrimaryRunning"), ("backup", "BackupRunning")):
        if role in complete and all(any(map(is_serving, jobs)) for jobs in complete[role]):
            return condition("Available", True, reason, f"the {role} copy runs")
    unknown = [role for role, needed in complete.items() if all(any(map(_may_run, jobs)) for jobs in needed)]
    if unknown:
        return condition("Available", None, "NoCopyRunning", f"the state of the {unknown[0]} copy is unknown")
    return condition("Available", False, "NoCopyRunning", "no copy runs completely")


def stalled_condition(
    bundle: Bundle, jobs: Sequence[Job], broken_by: Breakage | None, plan: RolloutPlan, problem: str
) -> Condition | None:
    if broken_by is not None:
        message = fix_and_restart(f"{broken_by.status.job}: {broken_by.verdict.message}", str(bundle.ref))
        return condition("Stalled", True, STALLED[broken_by.verdict.reason], message)
    if problem:
        return condition("Stalled", True, "InvalidSpec", problem)
    for job in jobs:
        if gave_up(bundle, job) and (verdict := job.status.verdict) is not None:
            message = fix_and_restart(f"{people(job)}: {verdict.message}", str(bundle.ref))
            return condition("Stalled", True, "JobDropped", message)
    for job in _services(jobs):
        stalled = conditions.find(job.status.conditions, "Stalled") if _is_current(bundle, job) else None
        if stalled is not None and stalled.status == "True" and stalled.reason in LACKING:
            return condition("Stalled", True, stalled.reason, f"{people(job)}: {stalled.message}")
    if plan.failed:
        return condition("Stalled", True, "RolloutFailed", plan.stalled)
    return None


def _describe_counts(numbers: JobCounts) -> str:
    services = numbers.total - numbers.scheduled
    by_clock = f"{counted(numbers.scheduled, 'job')} by the clock" if numbers.scheduled else ""
    if by_clock and services == numbers.dormant:
        return by_clock
    verb = "jobs run" if services != 1 else "job runs"
    parts = [f"{numbers.running} of {services} {verb}"]
    waits = "waits" if numbers.waiting == 1 else "wait"
    rest: Iterable[tuple[int, str]] = (
        (numbers.waiting, waits),
        (numbers.dormant, "dormant"),
        (numbers.completed, "completed"),
        (numbers.dropped, "dropped"),
        (numbers.moving, "moving"),
    )
    return ", ".join([*parts, *(f"{number} {word}" for number, word in rest if number), *filter(None, [by_clock])])


def _reason(job: Job) -> str:
    found = ready_of(job)
    if found is None or found.status == "True":
        return ""
    return BUNDLE_REASONS.get(found.reason, found.reason)


def _next_exit_breaks(job: Job) -> bool:
    """Whether the next exit breaks the bundle. A restart that is due counts as used."""
    made = job.status.restarts.last_hour + job.status.owes_restart
    ceiling = job.status.restarts.ceiling
    return ceiling is not None and made >= ceiling and job.spec.requirements.essential


def _needed(jobs: Sequence[Job], entries: Collection[str]) -> Iterator[Sequence[Job]]:
    """The jobs of a copy of which one each must run: every essential job, and all of an entry together."""
    yield from ([job] for job in jobs if job.spec.requirements.essential)
    for entry in entries:
        same = [job for job in jobs if job.spec.entry == entry and not job.spec.requirements.essential]
        if same:
            yield same


def _may_run(job: Job) -> bool:
    """Whether the job is ready, or may be: it is paused, or its node is silent."""
    found = ready_of(job)
    return found is not None and (found.status != "False" or found.reason == "Paused")


def _restarts(jobs: Sequence[Job]) -> str:
    made = sum(job.status.restarts.last_hour for job in jobs)
    return f"; {counted(made, 'restart')} in the last hour" if made else ""


def _zones(jobs: Sequence[Job]) -> str:
    copies = list(_zones_of(jobs))
    return f"; {', '.join(copies)}" if len(copies) == 2 else ""


def _zones_of(jobs: Sequence[Job]) -> Iterator[str]:
    for role in ("primary", "backup"):
        zones = sorted({job.status.zone for job in jobs if job.spec.role == role and job.status.zone})
        if zones:
            yield f"{role} {' and '.join(zones)}"


def resilience_condition(bundle: Bundle, jobs: Sequence[Job], domains: Mapping[str, Domain]) -> Condition | None:
    """None as long as neither the policy was violated nor all jobs of an entry with `count` were on one node."""
    policy, services = bundle.spec.resilience_policy, _services(jobs)
    found = [] if policy is None else list(_violations(policy, services, domains))
    shared = any(reason in ("SameNode", "SameAz", "SameCloud") for reason, _ in found)
    backup = next((job for job in jobs if job.spec.role == "backup"), None)
    better = backup if shared else None
    for text, job in on_one_node(bundle, services):
        found.append(("SameNode", text))
        better = better or job
    if found:
        cure = "" if better is None else f". `rmctl migrate {people(better)}` looks for a better place"
        return condition("ResilienceDegraded", True, found[0][0], "; ".join(text for _, text in found) + cure)
    if conditions.find(bundle.status.conditions, "ResilienceDegraded") is None:
        return None
    spread = "the jobs of each entry with count are on several nodes"
    return condition("ResilienceDegraded", False, "Compliant", COMPLIES if policy is not None else spread)


def _violations(
    policy: ResiliencePolicy, jobs: Sequence[Job], domains: Mapping[str, Domain]
) -> Iterator[tuple[str, str]]:
    primary, backup = (_domains_of(jobs, role, domains) for role in ("primary", "backup"))
    shared = {
        "SameNode": (policy.same_node, {d.node for d in primary} & {d.node for d in backup}, "node"),
        "SameAz": (policy.same_az, {d.zone for d in primary} & {d.zone for d in backup} - {""}, "zone"),
        "SameCloud": (policy.same_cloud, {d.cloud for d in primary} & {d.cloud for d in backup} - {""}, "cloud"),
    }
    for reason, (flag, common, what) in shared.items():
        if flag == "forbid" and common:
            yield reason, f"{reason}: both copies are in {what} {', '.join(sorted(common))}"
    if policy.same_az == "forbid" and not shared["SameAz"][1] and (unknown := _without_zone(primary, backup)):
        problem = f"the zone of {', '.join(unknown)} is unknown"
        yield "ZoneUnknown", f"ZoneUnknown: {problem} (set the tier's zones, or the agent's --zone)"
    if any(not d.durable for d in primary) and not (backup and all(d.durable for d in backup)):
        where = ", ".join(sorted(d.node for d in primary if not d.durable))
        yield (
            "InterruptiblePrimary",
            f"InterruptiblePrimary: the provider may reclaim {where}, and no durable backup runs",
        )
    down = sorted(job.spec.job_name for job in jobs if job.spec.role == "backup" and _is_down(job))
    if down and primary:
        yield "BackupNotRunning", f"BackupNotRunning: {', '.join(down)}"


def _without_zone(primary: Sequence[Domain], backup: Sequence[Domain]) -> list[str]:
    """The nodes with an unknown zone, in the clouds in which both replicas run."""
    clouds = {domain.cloud for domain in primary} & {domain.cloud for domain in backup}
    return sorted({domain.node for domain in (*primary, *backup) if not domain.zone and domain.cloud in clouds})


def _domains_of(jobs: Sequence[Job], role: str, domains: Mapping[str, Domain]) -> list[Domain]:
    nodes = {job.status.node for job in jobs if job.spec.role == role and job.status.phase in ("starting", "running")}
    return [domains[name] for name in sorted(n for n in nodes if n) if name in domains]


def _is_down(job: Job) -> bool:
    """Whether the job should run and does not. A job that waits for its first plan is not down."""
    waits = job.status.phase == "pending" and (job.status.plans > 0 or job.status.ever_ran)
    return job.spec.active and not job.deleting and (job.status.phase in DOWN or waits)


def deletion_time(bundle: Bundle, jobs: Sequence[Job], now: float) -> float | None:
    """`deleteAfterSeconds` after the last job has ended; None while one may still run. Housekeeping deletes it then."""
    delay = bundle.spec.delete_after_seconds
    if delay is None or not jobs or not all(map(_has_ended, jobs)):
        return None
    ends = [job.status.last_exit.at for job in jobs if job.status.last_exit is not None]
    if len(ends) < len(jobs):  # one was given up before it ran
        return now + delay if bundle.status.delete_at is None else bundle.status.delete_at
    return max(ends) + delay


def _has_ended(job: Job) -> bool:
    """A changed job may run again, and a cron job always does."""
    return (
        not job.spec.by_clock
        and job.status.phase in ("completed", "dropped")
        and job.status.observed_generation == job.generation
    )
