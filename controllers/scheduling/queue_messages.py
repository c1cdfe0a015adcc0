"""Messages about queued jobs and reservations."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.pool_queue import MEMORY, VCPU, Nomination, ProjectStatus, QueueStatus
from rmctl.resources.quantities import format_milli
from rmctl.resources.records.messages import abridged

UNITS = {VCPU: "vCPU", MEMORY: "MiB of memory"}
MAX_NAMED_NODES = 4
MAX_NAMED_VICTIMS = 3


def describe_queued(status: QueueStatus, project: str, limits: Mapping[str, float]) -> str:
    """Say what a queued resource is waiting for.

    The text is stored in a status, so it omits the position and the usage, which change whenever another job starts.
    """
    if status.limit is not None:
        limit = describe_limit(project, status.limit, limits[status.limit])
        return limit if status.obstacle is None else f"{limit}; {status.obstacle}"
    notes = describe_victims(status) + describe_beyond_limit(status, project)
    if status.obstacle is not None:
        notes += f"; {status.obstacle}"
    if status.nomination is None:
        return f"waiting for capacity to become free{notes}"
    start = status.nomination.start
    expected = "" if start is None else f"; expected start by {rfc3339(float(-(-start // 1)))}"
    return describe_held(status.nomination) + expected + notes


def describe_victims(status: QueueStatus | None) -> str:
    """Return a suffix that names the jobs that are being preempted, if any."""
    return f"; preempting {name_victims(victims)}" if (victims := victims_of(status)) else ""


def victims_of(status: QueueStatus | None) -> Mapping[str, str]:
    return {} if status is None or status.nomination is None else status.nomination.victims or {}


def name_victims(victims: Mapping[str, str]) -> str:
    counts = sorted(Counter(victims.values()).items())
    return abridged(
        [name if count == 1 else f"{name} ({count} instances)" for name, count in counts], MAX_NAMED_VICTIMS
    )


def describe_beyond_limit(status: QueueStatus | None, project: str) -> str:
    if status is None or status.beyond_limit is None:
        return ""
    return f"; beyond the {status.beyond_limit} limit of project {project}, it launches no instance and takes no spare"


def describe_limit(project: str, resource: str, limit: float) -> str:
    return f"project {project} would exceed its limit of {format_amount(resource, limit)}"


def describe_held(nomination: Nomination) -> str:
    """Name the nomination's nodes and its main resource: its devices if it has any, and otherwise its CPU."""
    names = list(dict.fromkeys(held.node for held in nomination.nodes))
    nodes = ", ".join(names) if len(names) <= MAX_NAMED_NODES else f"{len(names)} nodes"
    resource = min(nomination.amounts, key=lambda name: (name in UNITS, name == MEMORY), default=None)
    if resource is None or any(held.exclusive for held in nomination.nodes):
        return f"{nodes} {'is' if len(names) == 1 else 'are'} held for it"
    amount = nomination.amounts[resource]
    return f"{format_amount(resource, amount)} on {nodes} {'is' if amount == 1 else 'are'} held for it"


def format_amount(resource: str, amount: float) -> str:
    return f"{format_milli(round(amount * 1000))} {UNITS.get(resource, resource)}"


def describe_use(project: ProjectStatus) -> str:
    """Describe what a project holds, with its limits, as in `8 of 8 gpu, 12 vCPU`."""
    parts = (
        f"{format_milli(round(used * 1000))} of {format_amount(resource, project.limits[resource])}"
        if resource in project.limits
        else format_amount(resource, used)
        for resource, used in project.used.items()
        if used or resource in project.limits
    )
    return ", ".join(parts) or "nothing"
