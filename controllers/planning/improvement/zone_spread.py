"""Keeps the planner from gathering all members of an entry in one zone."""

from __future__ import annotations

from collections.abc import Mapping

from rmctl.controllers.planning.improvement.survey import Survey
from rmctl.controllers.workloads.disruption.policy import is_available
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref


def find_forbidden_zone(survey: Survey, job: Job, targets: Mapping[Ref, str]) -> str:
    """Return the zone that has all other members of the job's entry, if the job is the last one outside it.

    `targets` holds the action's earlier moves. An entry that is in one zone to begin with may move anywhere.
    """

    def zone_of(name: str | None) -> str:
        node = survey.view.node(name or "")
        return "" if node is None else node.zone

    members = [
        member
        for member in survey.jobs_of(job.belongs_to)
        if (member.spec.role, member.spec.entry) == (job.spec.role, job.spec.entry) and member.status.node
    ]
    if len({zone_of(member.status.node) for member in members}) < 2:
        return ""
    others = [member for member in members if member.ref != job.ref]
    serving = [member for member in others if is_available(member)] or others
    zones = {zone_of(targets.get(member.ref, member.status.node)) for member in serving}
    if len(zones) > 1 or zone_of(job.status.node) in zones:
        return ""
    return zones.pop()
