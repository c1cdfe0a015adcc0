"""A node as a machine: its measured usage beside its claims, and the jobs that it has or had."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from rmctl.api.http.job_usage import read_machine_usage, read_usage_of
from rmctl.api.http.pages.parts.entries import ResourceEntry, read_rows
from rmctl.api.proto import agent_pb2 as wire
from rmctl.controllers.fleet.status_index import StatusEntry, StatusSnapshot
from rmctl.resources.kinds.node import Node
from rmctl.resources.quantities import MIB, format_bytes, format_milli, format_number
from rmctl.resources.records.resource_usage import Amounts
from rmctl.resources.status.claims import Claimed, claimed_gpus
from rmctl.resources.wire import status_document
from rmctl.store import nodes
from rmctl.store.capacity import ledger
from rmctl.store.db.transaction import Tx

MAX_JOBS = 100


class Level(NamedTuple):
    percent: int
    text: str


class Meter(NamedTuple):
    """`used` is None if it is unknown, and `claimed` if jobs cannot claim the resource."""

    title: str
    used: Level | None
    claimed: Level | None


class JobUse(NamedTuple):
    """Measured usage, formatted for display. It is empty without a recent sample."""

    cpu: str = ""
    memory: str = ""

    @classmethod
    def of(cls, used: Amounts) -> JobUse:
        return cls(f"{used.cpu_milli / 1000:,.2f}", format_bytes(used.memory_bytes))


class HostedJob(NamedTuple):
    entry: ResourceEntry
    claimed: str
    used: JobUse
    moved_to: str
    """The job's node, if that is now another one."""


class Machine(NamedTuple):
    is_unreachable: bool
    meters: tuple[Meter, ...]
    jobs: tuple[HostedJob, ...]
    more_jobs: int


def read_machine(tx: Tx, lines: StatusSnapshot, node: Node) -> Machine:
    is_unreachable = node.status.is_unresponsive
    claims: dict[str, int] = {}
    for allocation in ledger.list_allocations(tx, node=node.name):
        if allocation.owner.kind == "job":
            claims[allocation.uid] = claims.get(allocation.uid, 0) + allocation.capacity_milli
    uids = claims.keys() | (_last_reported_jobs(tx, node.name) if is_unreachable else set())
    jobs = sorted(filter(None, map(lines.by_uid.get, uids)), key=_unready_first)
    usage = {} if is_unreachable else read_usage_of(tx, [job.uid for job in jobs[:MAX_JOBS]], node.name)
    rows = tuple(
        HostedJob(
            entry,
            format_milli(claims[line.uid]) if line.uid in claims else "",
            JobUse.of(usage[line.uid].used) if line.uid in usage else JobUse(),
            "" if line.node == node.name else line.node,
        )
        for entry, line, *_ in read_rows(tx, jobs[:MAX_JOBS])
    )
    sample = read_machine_usage(tx, [node.name]).get(node.name)
    return Machine(is_unreachable, meters(node, sample), rows, len(jobs[MAX_JOBS:]))


def _last_reported_jobs(tx: Tx, node: str) -> set[str]:
    """An agent's last report outlasts the allocations, which are released when the node is lost."""
    instances = nodes.list_instances(tx, node=node)
    return {instance.uid for instance in instances if instance.alive or instance.cause == "nodeShutdown"}


def _unready_first(job: StatusEntry) -> tuple[bool, str, str]:
    return job.ready == "True", job.name, job.project


def meters(node: Node, sample: wire.MachineUsage | None) -> tuple[Meter, ...]:
    """Return the meters for CPU, memory and disk, and for GPUs if the node has any."""
    if sample is None or node.status.is_unresponsive:
        sample = wire.MachineUsage()
    claims = {name: Claimed(amount.reserved, amount.cap) for name, amount in node.status.capacity.items()}
    cpu = Meter(
        "CPU",
        _level(Claimed(round(sample.cpu_milli / 1000, 2), sample.cpu_total_milli / 1000), format_number, " CPUs"),
        _level(claims.get("vcpu"), format_number, " vCPU"),
    )
    memory = Meter(
        "Memory",
        _level(Claimed(sample.memory_bytes, sample.memory_total_bytes), _bytes),
        _level(claims.get("memory"), lambda mib: _bytes(mib * MIB)),
    )
    disk = Meter("Disk", _level(Claimed(sample.disk_bytes, sample.disk_total_bytes), _bytes), None)
    if not node.status.gpus:
        return cpu, memory, disk
    return cpu, memory, disk, Meter("GPUs", None, _level(claimed_gpus(status_document(node.status)), format_number))


def _level(share: Claimed | None, text: Callable[[float], str], unit: str = "") -> Level | None:
    if share is None or not share.capacity:
        return None
    return Level(round(100 * share.fraction), f"{text(share.amount)} of {text(share.capacity)}{unit}")


def _bytes(amount: float) -> str:
    return format_bytes(round(amount)) if amount else "0"
