"""Reads the usage samples of running jobs, beside their allocations, for the API, the presenters and the metrics."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from operator import add
from typing import Any, NamedTuple

from rmctl.api.proto import agent_pb2 as wire
from rmctl.api.proto.translate import consumption_from_wire
from rmctl.resources.names import Ref
from rmctl.resources.quantities import MIB
from rmctl.resources.records.gpu_variables import GPU_UUID
from rmctl.resources.records.resource_usage import Amounts, Consumption
from rmctl.store import job_usage
from rmctl.store.db.transaction import Tx


class JobUsage(NamedTuple):
    """The sums over those running instances of a job that have a recent sample."""

    ref: Ref
    pool: str
    instances: int
    requested: Amounts
    used: Amounts
    consumption: Consumption
    gpu_idle_seconds: int = 0
    """The longest time for which one of its GPUs has been idle."""

    def plus(self, other: JobUsage) -> JobUsage:
        return self._replace(
            instances=self.instances + other.instances,
            requested=self.requested.plus(other.requested),
            used=self.used.plus(other.used),
            consumption=self.consumption.plus(other.consumption),
            gpu_idle_seconds=max(self.gpu_idle_seconds, other.gpu_idle_seconds),
        )


class PoolUsage(NamedTuple):
    instances: int = 0
    requested: Amounts = Amounts()
    used: Amounts = Amounts()


def read_usage(tx: Tx, *, uid: str | None = None, project: str | None = None) -> dict[str, JobUsage]:
    """Return the usage of one job, one project's jobs, or all jobs, by UID. Jobs without a sample are omitted."""
    return _sum_by_job(tx, job_usage.list_running(tx, uid=uid, project=project))


def read_usage_of(tx: Tx, uids: Sequence[str], node: str | None = None) -> dict[str, JobUsage]:
    """Like `read_usage`, for several jobs. With `node`, only their instances on that node count."""
    return _sum_by_job(tx, [row for row in job_usage.list_running_of(tx, uids) if node in (None, row.node)])


def read_machine_usage(tx: Tx, nodes: Collection[str]) -> dict[str, wire.MachineUsage]:
    """Return the usage of whole machines, by node. Nodes without a recent sample are omitted."""
    return {node: wire.Usage.FromString(data).machine for node, data in job_usage.read_samples(tx, nodes).items()}


def _sum_by_job(tx: Tx, running: Sequence[Any]) -> dict[str, JobUsage]:
    jobs: dict[str, JobUsage] = {}
    for allocation, sample in _match_samples(tx, running):
        usage, job = _instance_usage(allocation, sample), allocation.uid
        jobs[job] = jobs[job].plus(usage) if job in jobs else usage
    return jobs


def read_pool_usage(tx: Tx) -> dict[str, PoolUsage]:
    """Return the sums over each pool's sampled instances, without building objects per job."""
    totals: defaultdict[str, list[int]] = defaultdict(lambda: [0] * 8)
    for allocation, sample in _match_samples(tx, job_usage.list_running(tx)):
        amounts = (
            1,
            *(allocation.capacity_milli, allocation.memory_mib * MIB, _requested_gpu_milli(allocation) or 0),
            *(sample.cpu_milli, sample.memory_bytes, sample.gpu_milli, sample.gpu_memory_bytes),
        )
        totals[allocation.pool] = list(map(add, totals[allocation.pool], amounts))
    return {pool: PoolUsage(sums[0], Amounts(*sums[1:4]), Amounts(*sums[4:])) for pool, sums in totals.items()}


def _match_samples(tx: Tx, running: Sequence[Any]) -> Iterator[tuple[Any, wire.InstanceUsage]]:
    """Yield each running instance's allocation row and sample. Only the instance's own node can supply the sample."""
    if not running:
        return
    stored = job_usage.read_samples(tx, {row.node for row in running})
    samples = {
        (node, sample.instance_id): sample
        for node, data in stored.items()
        for sample in wire.Usage.FromString(data).instances
    }
    for row in running:
        if (sample := samples.get((row.node, row.instance))) is not None:
            yield row, sample


def _instance_usage(allocation: Any, sample: wire.InstanceUsage) -> JobUsage:
    used = Amounts(
        max(0, sample.cpu_milli),
        max(0, sample.memory_bytes),
        max(0, sample.gpu_milli) if sample.HasField("gpu_milli") else None,
        max(0, sample.gpu_memory_bytes) if sample.HasField("gpu_memory_bytes") else None,
    )
    return JobUsage(
        Ref("job", allocation.owner_name, allocation.owner_project),
        allocation.pool,
        1,
        Amounts(allocation.capacity_milli, allocation.memory_mib * MIB, _requested_gpu_milli(allocation)),
        used,
        consumption_from_wire(sample.consumption),
        sample.gpu_idle_seconds,
    )


def _requested_gpu_milli(allocation: Any) -> int | None:
    if allocation.devices == "[]":
        return None
    return sum(units for device, units in json.loads(allocation.devices) if GPU_UUID.fullmatch(device)) or None
