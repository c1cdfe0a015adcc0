"""The agent's settings."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Network
from pathlib import Path

from rmctl.agent.containers.addresses import DEFAULT_RANGE


@dataclass(frozen=True)
class AgentSettings:
    """The agent's configuration.

    `server` is `unix:/path` or `host:port`. Capacity is in vCPUs (None to detect it), and memory is in MiB.
    The pool, labels and address take effect only when the node first joins with its token.
    """

    node: str
    server: str
    data: Path
    pool: str = ""
    token: str = field(default="", repr=False)
    capacity: float | None = None
    cores: int | None = None
    memory_mib: int | None = None
    zone: str = ""
    address: str = "127.0.0.1"
    capabilities: tuple[str, ...] = ()
    labels: Mapping[str, str] = field(default_factory=dict)
    counted: Mapping[str, int] = field(default_factory=dict)
    """The counted resources that the node offers."""
    devices: Path | None = None
    """A file that lists the devices, used instead of discovering them."""
    add_devices: Path | None = None
    """A file that lists devices in addition to the discovered ones."""
    gpus: bool = True
    """Whether to discover GPUs, render nodes and capture devices."""
    isolate_cores: bool = False
    """Whether to keep unpinned jobs off the CPUs of pinned jobs."""
    metadata: str = ""
    """The metadata service to poll for interruption notices: `ec2` or `http://HOST[:PORT]`. Empty disables polling."""
    engine: str = ""
    """The container engine's socket: `unix:/PATH` or `none`. If empty, DOCKER_HOST or the default paths are used."""
    shares: tuple[str, ...] = ()
    """Absolute paths of the host directories, files and sockets that containers may mount."""
    allowed: tuple[str, ...] = ()
    """The permissions that containers may use, in their canonical spelling."""
    containers_only: bool = False
    """Whether to reject jobs without an image."""
    run_as_owner: str = ""
    """The group whose members' jobs run under their own accounts. Implies `containers_only` for all other jobs."""
    allowed_devices: tuple[str, ...] = ()
    """The device nodes that every owner's job may open, in addition to its own."""
    network_range: IPv4Network = DEFAULT_RANGE
    """The addresses from which each private network gets a /24."""
    log_space_mib: int = 2048
    """The total disk space for the logs of all jobs on the node."""
