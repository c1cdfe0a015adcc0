"""The section of a job's report that compares its resource usage with its requests."""

from __future__ import annotations

from rmctl.api.http.job_usage import read_usage
from rmctl.api.http.presenters.report import Section
from rmctl.controllers.cloud.instance_description import GPU
from rmctl.controllers.scheduling.placement_requests import asks_of
from rmctl.resources.durations import format_duration
from rmctl.resources.kinds.job import Job
from rmctl.resources.quantities import MIB, format_bytes, format_milli, format_number
from rmctl.resources.records.resource_usage import Amounts, Consumption, format_gpu
from rmctl.store import job_usage
from rmctl.store.db.transaction import Tx

HEADER = ("RESOURCE", "REQUESTED", "CURRENT", "OVERALL")


def usage_section(tx: Tx, job: Job) -> Section:
    """Return the section, which is empty until something has been measured.

    Requests are per instance, so the current usage of several instances is averaged.
    """
    usage = read_usage(tx, uid=job.uid).get(job.uid)
    overall = job_usage.get_consumption(tx, job.uid).plus(usage.consumption if usage else Consumption())
    if usage is None and overall == Consumption():
        return Section("usage", "Usage", ())
    requirements, count = job.spec.requirements, usage.instances if usage else 1
    used = usage.used.average(count) if usage else Amounts()
    rows = [
        HEADER,
        (
            "CPU",
            f"{format_number(requirements.required_capacity)} vCPU",
            f"{format_milli(used.cpu_milli)} vCPU" if usage else "-",
            f"{format_duration(overall.cpu_seconds)} of CPU time",
        ),
        (
            "Memory",
            format_bytes(requirements.required_memory_mib * MIB) if requirements.required_memory_mib else "-",
            format_bytes(used.memory_bytes) if usage else "-",
            f"peak {format_bytes(overall.peak_memory_bytes)}" if overall.peak_memory_bytes else "-",
        ),
    ]
    if gpu_milli := sum(ask.count * ask.units for ask in asks_of(job.spec) if ask.kind == GPU):
        rows.append(("GPU", f"{format_milli(gpu_milli)} gpu", format_gpu(used) or "-", "-"))
    return Section(
        "usage", "Usage" if count == 1 else f"Usage (average of {count} instances)", tuple(rows), has_header=True
    )
