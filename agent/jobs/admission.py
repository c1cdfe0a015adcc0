"""Admission checks that run before a job starts: free CPU, memory and ports."""

from __future__ import annotations

import errno
import socket
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from rmctl.agent.errors import NO_CAPACITY, PORT_TAKEN, JobRejected
from rmctl.agent.start_request import StartRequest
from rmctl.resources.quantities import format_milli
from rmctl.resources.records.effect import NO_RUNTIME, NOT_SHARED
from rmctl.resources.records.images import split_mode

PORT_KINDS = {
    "tcp": (socket.SOCK_STREAM, 0),
    "udp": (socket.SOCK_DGRAM, 0),
    "sctp": (socket.SOCK_STREAM, socket.IPPROTO_SCTP),
}
SHARE_HINT = "start its agent with --share"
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
        if port in claimed:
            raise JobRejected(PORT_TAKEN, f"{port} is already declared by {claimed[port]}")


def resolve_shares(request: StartRequest, shares: Sequence[Path]) -> StartRequest:
    """Resolve the request's host volumes to real paths. Raises JobRejected if a directory is not shared."""
    volumes = dict(request.container.volumes)
    for path, volume in volumes.items():
        source, mode = split_mode(volume)
        if not source.startswith("/"):
            continue
        real = Path(source).resolve()
        if not any(real.is_relative_to(share.resolve()) for share in shares):
            raise JobRejected(
                NOT_SHARED, f"container.volumes: this node does not share {source}; {SHARE_HINT} {source}"
            )
        if not real.is_dir():
            raise JobRejected(NOT_SHARED, f"container.volumes: {source} is not a directory on this node")
        volumes[path] = f"{real}{mode}"
    return replace(request, container=replace(request.container, volumes=volumes))


def find_taken_port(ports: tuple[str, ...], address: str) -> str | None:
    """Return the first port that cannot be bound, along with the reason, or None if all are free."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    for port in ports:
        number, _, protocol = port.partition("/")
        reason = _bind(family, protocol, address, int(number))
        if reason is not None:
            return f"{port} at {address}: {reason}"
    return None


def _bind(family: socket.AddressFamily, protocol: str, address: str, number: int) -> str | None:
    kind, proto = PORT_KINDS[protocol]
    try:
        with socket.socket(family, kind, proto) as probe:
            if protocol != "udp":  # otherwise a recently closed connection makes the port look taken
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind((address, number))
    except OSError as error:
        return None if error.errno in UNSUPPORTED_PROTOCOL_ERRNOS else (error.strerror or str(error))
    return None
