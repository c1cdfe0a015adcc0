"""The instances that were given up while their node was away, and still use its capacity when it returns."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.records.allocation import STOPPING, UNREACHABLE, Allocation

STOP_MARGIN_SECONDS = 15.0


def observe(node: Node, allocations: Sequence[Allocation], reader: FleetReader) -> list[Job]:
    """Return the jobs that have a live instance without an allocation, and are not about to adopt it."""
    if not any(row.reason in (UNREACHABLE, STOPPING) for row in node.status.no_schedule):
        return []
    allocated = {allocation.instance for allocation in allocations}
    uids = {row.uid for row in reader.instances(node=node.name) if row.alive and row.id not in allocated}
    jobs = (reader.by_uid(uid) for uid in sorted(uids))
    return [job for job in jobs if isinstance(job, Job) and job.status.survivor is None]


def find_deadline(node: Node, jobs: Sequence[Job], now: float) -> float | None:
    """Return until when the node takes no jobs, or None. A process that cannot be killed must not close it for good."""
    if not jobs:
        return None
    since = next((row.since for row in node.status.no_schedule if row.reason == STOPPING), now)
    deadline = since + max(job.spec.stop_grace_seconds for job in jobs) + STOP_MARGIN_SECONDS
    return deadline if now < deadline else None
