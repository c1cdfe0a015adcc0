"""Chooses a host port for a container port that has none."""

from __future__ import annotations

import zlib
from itertools import chain

from rmctl.cli.compose.translation.draft import BundleDraft, JobDraft
from rmctl.cli.compose.translation.setting import Setting, SettingRejected
from rmctl.resources.kinds.job_entry import MAX_JOBS_PER_BUNDLE, host_port
from rmctl.resources.ports import port_numbers

DERIVED_PORTS = range(20_000, 29_000)
"""Below the ports of gangs and the kernel's ephemeral ports. A change would restart existing jobs."""


def derive_port(bundle: BundleDraft, job: JobDraft, origin: Setting, protocol: str = "tcp", salt: str = "") -> int:
    """Return the first port, from a hash of the names onwards, that leaves a free port for each replica."""
    taken: set[int] = set()
    for other in bundle.jobs.values():
        for numbers in map(host_numbers, published_ports(other, protocol)):
            taken.update(range(numbers.start, numbers.stop + replica_count(other) - 1))
    start = zlib.crc32(f"{salt}{bundle.project.name}/{job.service.key}".encode()) % len(DERIVED_PORTS)
    for number in chain(DERIVED_PORTS[start:], DERIVED_PORTS[:start]):
        if taken.isdisjoint(range(number, number + replica_count(job))):
            return number
    raise SettingRejected(
        origin, f"no port from {DERIVED_PORTS[0]} to {DERIVED_PORTS[-1]} is free; publish one in ports"
    )


def published_ports(job: JobDraft, protocol: str = "tcp") -> list[str]:
    return [port for port in job.entry.get("requirements", {}).get("requiredHostPorts", ()) if port.endswith(protocol)]


def host_numbers(mapping: str) -> range:
    return port_numbers(host_port(mapping))


def replica_count(job: JobDraft) -> int:
    """An invalid count is reported later, by the bundle's validation."""
    return max(1, min(int(job.entry.get("count", 1)), MAX_JOBS_PER_BUNDLE))
