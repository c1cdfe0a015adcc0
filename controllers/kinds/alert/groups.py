"""Groups the conditions that describe one failure, such as a job's crash loop and the outage of its bundle."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from rmctl.resources.canonical_json import fingerprint
from rmctl.resources.kinds.alert import AlertSpec
from rmctl.resources.labels import SCHEDULE_LABEL
from rmctl.resources.reasons import meaning_of
from rmctl.resources.records.problem import ProblemCondition

OUTAGE = "Available"
PRECEDENCE = {OUTAGE: 0, "Stalled": 1}
"""Ranks the conditions that best describe a group. Unlisted conditions rank last."""


def group_of(problem: ProblemCondition) -> str:
    """Return the problem's group key. A bundle or node service shares a key with its jobs.

    Cron jobs and resilience policy violations are grouped separately, since they neither cause nor result from outages.
    """
    if problem.condition == "ResilienceDegraded" and problem.reason != "BackupNotRunning":
        return f"{problem.uid}/resilience"
    if problem.ref.kind == "job" and problem.owner is not None and SCHEDULE_LABEL not in problem.labels:
        return problem.owner
    return problem.uid


def failure_of(problem: ProblemCondition, spec: AlertSpec) -> str:
    """Return the key of the failure that the problem is part of. A failure is reported once."""
    if spec.per_cause and problem.root is not None:
        return f"cause/{fingerprint(list(problem.root.ref))[:16]}"
    return group_of(problem)


def representatives(problems: Iterable[ProblemCondition]) -> list[ProblemCondition]:
    """Return one representative problem per group, in order of the groups' first appearance."""
    groups = defaultdict(list)
    for problem in problems:
        groups[group_of(problem)].append(problem)
    return [
        min(members, key=lambda member: PRECEDENCE.get(member.condition, len(PRECEDENCE)))
        for members in groups.values()
    ]


def failing_jobs(problems: Iterable[ProblemCondition]) -> Mapping[str, Sequence[ProblemCondition]]:
    """Return the Ready problems of the jobs that may be causing an outage, keyed by group."""
    jobs = defaultdict(list)
    for problem in problems:
        is_unready_job = (problem.ref.kind, problem.condition) == ("job", "Ready")
        if is_unready_job and not meaning_of("job", problem.reason).is_collateral:
            jobs[group_of(problem)].append(problem)
    return jobs


def is_escalation(problem: ProblemCondition, jobs: Sequence[ProblemCondition], reported_uids: Collection[str]) -> bool:
    """Return True for an outage that the reported problems do not explain. `jobs` are the group's failing jobs."""
    return problem.condition == OUTAGE and not (jobs and all(job.uid in reported_uids for job in jobs))
