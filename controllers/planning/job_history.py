"""What has happened to each job in a sandbox: where it was placed, and when it was down."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from rmctl.resources.records.allocation import Allocation
from rmctl.store.notifications import Reserved, ResourceWritten


@dataclass
class JobHistory:
    allocations: list[Allocation] = field(default_factory=list)
    """Every allocation that the job was given, oldest first."""
    placed_at: float | None = None
    """When it was given the first of them."""
    down_at: float | None = None
    """When it first had no ready instance."""
    ready_at: float | None = None
    """When its latest instance became ready."""
    before: Job | None = None
    """The job as it was before it first gained, lost or replaced a ready instance."""
    readiness: dict[float, bool] = field(default_factory=dict)
    """When each of those happened, and whether the job had a ready instance afterwards."""


class JobHistories(defaultdict[Ref, JobHistory]):
    def __init__(self, now: Callable[[], float]) -> None:
        super().__init__(JobHistory)
        self._now = now

    def follow(self, notifications: Sequence[object]) -> None:
        for notification in notifications:
            match notification:
                case Reserved(allocation=allocation):
                    history = self[allocation.owner]
                    history.allocations.append(allocation)
                    history.placed_at = history.placed_at or self._now()
                case ResourceWritten(resource=Job() as job, before=before):
                    self._written(job, before if isinstance(before, Job) else None)
                case _:
                    pass

    def _written(self, job: Job, before: Job | None) -> None:
        history = self[job.ref]
        was_serving = before.status.instance_id if before is not None and is_serving(before) else None
        if is_serving(job) and job.status.instance_id != was_serving:
            history.ready_at = self._now()
        elif was_serving and not is_serving(job):
            history.down_at = history.down_at or self._now()
        else:
            return
        history.before = history.before or before
        history.readiness[self._now()] = is_serving(job)
