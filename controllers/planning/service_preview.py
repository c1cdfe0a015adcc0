"""Previews what a node service change would do on each of its nodes."""

from __future__ import annotations

from collections.abc import Iterator

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.kinds.node_service import VERSION_LABEL, NodeServiceController, version_of
from rmctl.controllers.planning.bundle_change import keeps_running
from rmctl.controllers.planning.planned_fleet import PlannedFleet
from rmctl.controllers.planning.preview import Preview
from rmctl.controllers.planning.reader import PlanReader
from rmctl.controllers.scheduling.placement_requests import policy_of, request_for
from rmctl.controllers.workloads.disruption import is_serving
from rmctl.controllers.workloads.service_jobs import document_on, expand_service
from rmctl.placement import Placed, claim_for, plan
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.node_service import PROJECT, NodeService, job_name_on
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import Ref, job_display_name
from rmctl.store.db.transaction import Tx


def preview_service(tx: Tx, service: NodeService, fleet: Fleet, planned: PlannedFleet) -> tuple[Preview, ...]:
    """Return one preview for each node that the service selects.

    If a job would be restarted, its current capacity is released before the new version is placed.
    """
    return tuple(_previews(PlanReader(tx, fleet), service, planned))


def _previews(reader: FleetReader, service: NodeService, planned: PlannedFleet) -> Iterator[Preview]:
    view = NodeServiceController().observe(service, reader)
    desired = expand_service(service.name, service.spec, view.templates)
    for node in view.nodes:
        name = job_name_on(service.name, node.name)
        job, pool = view.jobs.get(name), reader.by_name(Pool, node.spec.pool)
        allocations = [] if job is None else reader.allocations(uid=job.uid)
        if job is not None and allocations and job.labels.get(VERSION_LABEL) == version_of(desired):
            yield Preview(job_display_name(name), node.name, node.spec.tier, f"is running on {node.name}", "runs")
            continue
        for allocation in allocations:
            planned.view.drop_claim(allocation.id)
        spec = JobSpec.model_validate(document_on(desired, node.name, node.spec.pool, service.generation))
        request = request_for(Ref("job", name, PROJECT), spec, (), planned.view, now=reader.now)
        if pool is None:
            continue
        result = plan(request, planned.view, policy_of(pool.spec, reader.scheduling(), archived=pool.deleting))
        if isinstance(result.outcome, Placed):
            placed = result.outcome
            planned.view.put_claim(
                claim_for(request, placed.node, f"preview/{name}", placed.devices)._replace(service=True)
            )
            yield Preview(job_display_name(name), placed.node, placed.tier, "", "restarts" if allocations else "placed")
        else:
            reason = next((rejection.text for rejection in result.rejections), "is not accepting jobs")
            warnings = (keeps_running(node.name),) if job is not None and is_serving(job) else ()
            yield Preview(job_display_name(name), None, None, f"{node.name} {reason}", warnings=warnings)
