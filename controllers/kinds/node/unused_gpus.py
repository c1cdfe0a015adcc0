"""Finds out whether a GPU instance is being kept running by jobs that cheaper instance types could run."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.kinds.node.machine import tier_of
from rmctl.controllers.scheduling.placement_requests import request_for
from rmctl.controllers.workloads.awaited_steps import is_finite_job
from rmctl.placement import PoolPolicy, Request
from rmctl.placement.provisioning import shape_rejection
from rmctl.resources.kinds.job import Job
from rmctl.resources.kinds.node import Node
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.records.allocation import Allocation


def observe(node: Node, pool: Pool | None, allocations: Sequence[Allocation], reader: FleetReader) -> bool:
    """`allocations` excludes those of node services."""
    shape = None if node.spec.instance is None else node.spec.instance.shape
    if pool is None or shape is None or not shape.gpus or node.status.terminate is not None:
        return False
    tier = tier_of(node, pool.spec)
    if not (tier.needs_prices and tier.idle_seconds and allocations):
        return False
    used = {booking.device for allocation in allocations for booking in allocation.devices}
    if not used:
        declared = (shape for each in pool.spec.tiers for shape in each.candidate_instance_types)
        return any(each.instance_types for each in pool.spec.tiers) or any(not shape.gpus for shape in declared)
    gpu_count = sum(gpu.count for gpu in shape.gpus)
    if len(used) >= gpu_count or shape.price_per_hour is None:
        return False
    policy = reader.provisioner(pool).policy
    total = 0.0
    for allocation in allocations:
        request = _find_movable(allocation, reader)
        if request is None or (price := _lowest_price(request, policy, gpu_count)) is None:
            return False
        total += price
    return total < shape.price_per_hour


def _find_movable(allocation: Allocation, reader: FleetReader) -> Request | None:
    """Return None for what a drain would not move: a reservation, a run that is using a GPU, or a pinned job."""
    job = reader.find(allocation.owner)
    if not isinstance(job, Job) or (allocation.devices and is_finite_job(job, reader)):
        return None
    request = request_for(job.ref, job.spec, (), reader.fleet(), pin=job.data_node)
    return request if request.pin is None else None


def _lowest_price(request: Request, policy: PoolPolicy, gpu_count: int) -> float | None:
    """Return the price of the cheapest type with fewer GPUs that the pool can launch for the job."""
    prices = (
        shape.price
        for tier in policy.tiers
        for shape in tier.shapes
        if tier.elastic and not tier.closed and shape.price is not None and shape.gpu_count < gpu_count
        if shape_rejection(request, shape, tier.name) is None
    )
    return min(prices, default=None)
