"""Admission checks that run before a job starts: free CPU, memory and ports."""

from __future__ import annotations

import errno
import socket
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import product

from rmctl.agent.errors import PORT_TAKEN, JobRejected
from rmctl.agent.jobs.port_addresses import list_bind_addresses
from rmctl.agent.start_request import StartRequest
from rmctl.resources.ports import find_overlap, single_ports
from rmctl.resources.quantities import format_milli
from rmctl.resources.records.effect import NO_CAPACITY, NO_RUNTIME

PORT_KINDS = {
    "tcp": (socket.SOCK_STREAM, 0),
    "udp": (socket.SOCK_DGRAM, 0),
    "sctp": (socket.SOCK_STREAM, socket.IPPROTO_SCTP),
}
UNSUPPORTED_PROTOCOL_ERRNOS = frozenset({errno.EPROTONOSUPPORT, errno.ESOCKTNOSUPPORT, errno.EAFNOSUPPORT})
"""Errors for protocols that the kernel does not support. The job itself will fail to bind."""


@dataclass(frozen=True)
class NodeResources:
    """The resources that this node offers to jobs. Capacity is in thousandths of a vCPU, and memory in MiB."""

    capacity_milli: int
    cores: int
    memory_mib: int


def admit(
    request: StartRequest, node: NodeResources, alive: Sequence[StartRequest], *, has_engine: bool = False
) -> None:
    """Raise JobRejected if the job does not fit alongside the running jobs, or needs a missing container engine."""
    if request.image and not has_engine:
        raise JobRejected(NO_RUNTIME, f"image {request.image}: this node has no container engine")
    for unit, requested, total, used in (
        ("vCPU", request.capacity_milli, node.capacity_milli, sum(other.capacity_milli for other in alive)),
        ("cores", request.cores * 1000, node.cores * 1000, sum(other.cores for other in alive) * 1000),
        ("MiB", request.memory_mib * 1000, node.memory_mib * 1000, sum(other.memory_mib for other in alive) * 1000),
    ):
        if requested > total - used:
            raise JobRejected(NO_CAPACITY, f"{format_milli(total - used)} of {format_milli(requested)} {unit} free")
    claimed = {port: other.job for other in alive for port in other.ports}
    for port in request.ports:
        if held := find_overlap(port, claimed):
            raise JobRejected(PORT_TAKEN, f"{held} is already declared by {claimed[held]}")


def find_taken_port(request: StartRequest, node_address: str, inherited: Collection[str] = ()) -> str | None:
    """Return the job's first port that cannot be bound, along with the reason, or None if all are free.

    The engine binds a container's ports, and may have privileges that the agent lacks. The agent itself is
    listening on the `inherited` ports, until the job takes them over.
    """
    for port, address in _list_bindings(request, node_address):
        if port in inherited:
            continue
        try:
            _bind(port, address)
        except OSError as error:
            if error.errno not in UNSUPPORTED_PROTOCOL_ERRNOS and not (request.image and error.errno == errno.EACCES):
                hint = "; lower the sysctl net.ipv4.ip_unprivileged_port_start" if error.errno == errno.EACCES else ""
                return f"{port} at {address}: {error.strerror or error}{hint}"
    return None


def _list_bindings(request: StartRequest, node_address: str) -> Iterator[tuple[str, str]]:
    for declared in request.ports:
        address = request.container.address_of(declared, node_address)
        yield from product(single_ports(declared), list_bind_addresses(address) if request.image else [address])


def _bind(port: str, address: str) -> None:
    number, _, protocol = port.partition("/")
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, *PORT_KINDS[protocol]) as probe:
        if protocol != "udp":  # otherwise a recently closed connection makes the port look taken
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind((address, int(number)))
