"""Metrics that compare resource usage with requests, per pool and per job."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from rmctl.api.http.job_usage import PoolUsage, read_pool_usage, read_usage
from rmctl.resources.records.resource_usage import Amounts, Consumption
from rmctl.store import job_usage, resources
from rmctl.store.db.transaction import Tx

CACHE_SECONDS_PER_INSTANCE = 0.005
JOB_LABELS = ("pool", "project", "name")
"""Prometheus reserves the label `job` for the scrape target."""
GAUGES: tuple[tuple[str, str, Callable[[Amounts, Amounts], int | None], int], ...] = (
    ("used_vcpus", "vCPUs in use", lambda _requested, used: used.cpu_milli, 1000),
    ("requested_vcpus", "vCPUs requested", lambda requested, _used: requested.cpu_milli, 1000),
    ("used_memory_bytes", "Memory in use", lambda _requested, used: used.memory_bytes, 1),
    ("requested_memory_bytes", "Memory requested", lambda requested, _used: requested.memory_bytes, 1),
    ("used_gpus", "GPUs in use", lambda _requested, used: used.gpu_milli, 1000),
    ("requested_gpus", "GPUs requested", lambda requested, _used: requested.gpu_milli, 1000),
    ("used_gpu_memory_bytes", "GPU memory in use", lambda _requested, used: used.gpu_memory_bytes, 1),
)
"""Each gauge's name, description, value, and the divisor that converts the value to the base unit."""


class PoolUsageMetrics:
    """Reuses the sums for longer the more instances they cover, which bounds the cost of frequent scrapes."""

    def __init__(self) -> None:
        self._cached: tuple[float, dict[str, PoolUsage]] = (0.0, {})

    def read(self, tx: Tx) -> Iterator[Metric]:
        read_at, pools = self._cached
        if not 0 <= tx.now - read_at < CACHE_SECONDS_PER_INSTANCE * sum(pool.instances for pool in pools.values()):
            _, pools = self._cached = tx.now, read_pool_usage(tx)
        totals = sorted(({pool.name: PoolUsage() for pool in resources.list_all(tx, "pool")} | pools).items())
        for name, description, value_of, divisor in GAUGES:
            family = GaugeMetricFamily(f"rm_pool_{name}", f"{description} by a pool's running jobs.", labels=("pool",))
            for pool, usage in totals:
                family.add_metric((pool,), (value_of(usage.requested, usage.used) or 0) / divisor)
            yield family


def job_usage_metrics(tx: Tx) -> Iterator[Metric]:
    exited = job_usage.list_consumption(tx)
    jobs = {
        (usage.pool, usage.ref.project, usage.ref.name): usage._replace(
            consumption=usage.consumption.plus(exited.get(uid, Consumption()))
        )
        for uid, usage in read_usage(tx).items()
    }
    for name, description, value_of, divisor in GAUGES:
        family = GaugeMetricFamily(f"rm_job_{name}", f"{description} by a job's running instances.", labels=JOB_LABELS)
        for labels, usage in jobs.items():
            if (value := value_of(usage.requested, usage.used)) is not None:
                family.add_metric(labels, value / divisor)
        yield family
    cpu = CounterMetricFamily("rm_job_cpu_seconds", "CPU time of all of a job's instances.", labels=JOB_LABELS)
    peak = GaugeMetricFamily("rm_job_peak_memory_bytes", "Peak memory of a job's largest instance.", labels=JOB_LABELS)
    for labels, usage in jobs.items():
        cpu.add_metric(labels, usage.consumption.cpu_seconds)
        peak.add_metric(labels, usage.consumption.peak_memory_bytes)
    yield from (cpu, peak)
