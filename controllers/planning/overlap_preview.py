"""Finds the jobs that cannot be updated as their `migrationStrategy` asks, for lack of a second node."""

from __future__ import annotations

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.planning.bundle_change import BundleChange
from rmctl.controllers.scheduling.placement_requests import SiblingSpec, request_for
from rmctl.controllers.scheduling.schedule import Ask, schedule
from rmctl.controllers.workloads.disruption.policy import is_serving
from rmctl.resources.kinds.job import Job, JobSpec
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import Ref
from rmctl.store.db.transaction import Tx


def find_crowded(tx: Tx, change: BundleChange, fleet: Fleet) -> frozenset[str]:
    """Return the names of the `overlap` and `handover` jobs whose new instance fits only in place of the old one."""
    reader = FleetReader(tx, fleet, 0.0)
    return frozenset(
        job.name
        for job, desired in change.updated
        if desired.migration_strategy != "stopThenStart" and is_serving(job) and not desired.runs_to_completion
        if desired.co_locate_with or _fits_only_in_place(reader, fleet, change, job, desired)
    )


def _fits_only_in_place(reader: FleetReader, fleet: Fleet, change: BundleChange, job: Job, desired: JobSpec) -> bool:
    pool = reader.by_name(Pool, desired.pool)
    if pool is None or job.status.node is None:
        return False
    provisioner = reader.provisioner(pool)
    others = (other for other in change.expected if other.key.wire != job.name)
    siblings = [SiblingSpec(Ref("job", other.key.wire, job.project), other.spec) for other in others]
    own = [allocation.id for allocation in reader.allocations(uid=job.uid)]
    with fleet.planning(), fleet.view.without(own) as view:
        elsewhere, anywhere = (
            request_for(job.ref, desired, siblings, view, excluded=excluded, now=reader.now, pin=job.data_node)
            for excluded in ({job.status.node: "it is running the old instance"}, {})
        )
        fits = (schedule([Ask(request, "planned")], view, provisioner).placed for request in (elsewhere, anywhere))
        return not next(fits) and bool(next(fits))
