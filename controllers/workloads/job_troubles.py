"""Chooses the job that speaks for its bundle or node service, by the nature of each job's reason."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from rmctl.resources import conditions
from rmctl.resources.conditions import Condition
from rmctl.resources.kinds.job import Job
from rmctl.resources.reasons import (
    PROTECTED,
    Meaning,
    ReadyReason,
    meaning_of,
    nature_of,
    reason_for_owner,
    severity_of,
)
from rmctl.resources.status.health import ResourceHealth, assess


class Trouble(NamedTuple):
    """Why a job is not ready. `reason` is what its owner reports for that."""

    job: Job
    health: ResourceHealth
    reason: ReadyReason

    @property
    def meaning(self) -> Meaning:
        return meaning_of("job", self.health.reason)

    @property
    def is_problem(self) -> bool:
        return self.health.nature in ("blocked", "needsOperator")


def list_troubles(jobs: Iterable[Job]) -> list[Trouble]:
    """Return the troubles that say more than that the owner is starting or rolling out, most severe first."""
    troubles = []
    for job in jobs:
        health = assess("job", job.status.conditions)
        trouble = Trouble(job, health, reason_for_owner(health.reason))
        if health.status != "True" and _says_more(trouble):
            troubles.append(trouble)
    return sorted(troubles, key=lambda each: severity_of(each.health.nature, each.health.reason))


def _says_more(trouble: Trouble) -> bool:
    if trouble.meaning.holds_back:  # even a brief wait is worth naming, unless it is for another job
        return not trouble.meaning.is_collateral
    return nature_of("bundle", trouble.reason) not in ("changing", "ended")


def find_stall(job: Job) -> Condition | None:
    """Return the job's Stalled condition if it also stalls its owner. A failed update halts the rollout instead."""
    stalled = conditions.find(job.status.conditions, "Stalled")
    if stalled is None or stalled.status != "True":
        return None
    is_left_to_rollout = job.status.verdict is None and reason_for_owner(stalled.reason) == "RollingOut"
    return None if is_left_to_rollout else stalled


def is_held_by_protection(jobs: Iterable[Job]) -> bool:
    """Return True if a job is waiting for a protection to end, and no job is unready for another reason."""
    healths = (assess("job", job.status.conditions) for job in jobs if job.status.conditions)
    return {health.reason for health in healths if health.status != "True"} == {PROTECTED}
