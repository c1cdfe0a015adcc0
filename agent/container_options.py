"""A container's optional settings, as the agent receives, validates and stores them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field

from rmctl.agent.errors import InvalidSpec
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.canonical_json import Document
from rmctl.resources.records import container_options as rules


@dataclass(frozen=True)
class ContainerOptions:
    """The options of a job's `container`, under the same names."""

    hostname: str = ""
    extra_hosts: Mapping[str, str] = field(default_factory=dict)
    dns: tuple[str, ...] = ()
    shm_mib: int = 0
    tmpfs: Mapping[str, str] = field(default_factory=dict)
    ulimits: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    """The `soft` and `hard` limits, by name."""
    sysctls: Mapping[str, str] = field(default_factory=dict)
    cap_add: tuple[str, ...] = ()
    cap_drop: tuple[str, ...] = ()
    no_new_privileges: bool = False
    read_only: bool = False
    init: bool = False
    stop_signal: str = ""
    cpu_limit_milli: int = 0
    pids_limit: int = 0
    group_add: tuple[str, ...] = ()


def options_from_wire(message: wire.ContainerOptions) -> ContainerOptions:
    """Parse and validate the options. Raises InvalidSpec."""
    try:
        for path, options in message.tmpfs.items():
            rules.check_tmpfs(path, options)
        for name, limit in message.ulimits.items():
            rules.check_ulimit(name, limit.soft, limit.hard)
        for name, value in message.sysctls.items():
            rules.check_sysctl(name, value)
        if message.cpu_limit_milli:
            rules.check_cpu_limit(message.cpu_limit_milli / 1000)
        return ContainerOptions(
            hostname=message.hostname and rules.check_host_name(message.hostname),
            extra_hosts={
                rules.check_host_name(name): rules.check_host_address(address)
                for name, address in sorted(message.extra_hosts.items())
            },
            dns=tuple(map(rules.check_ip_address, message.dns)),
            shm_mib=message.shm_mib,
            tmpfs=dict(sorted(message.tmpfs.items())),
            ulimits={name: {"soft": limit.soft, "hard": limit.hard} for name, limit in sorted(message.ulimits.items())},
            sysctls=dict(message.sysctls),
            cap_add=tuple(map(rules.check_capability, message.cap_add)),
            cap_drop=tuple(map(rules.check_capability, message.cap_drop)),
            group_add=tuple(map(rules.check_group, message.group_add)),
            no_new_privileges=message.no_new_privileges,
            read_only=message.read_only,
            init=message.init,
            stop_signal=message.stop_signal and rules.check_signal(message.stop_signal),
            cpu_limit_milli=message.cpu_limit_milli,
            pids_limit=message.pids_limit and rules.check_pids_limit(message.pids_limit),
        )
    except ValueError as error:
        raise InvalidSpec(f"container: {error}") from error


def options_to_document(options: ContainerOptions) -> Document:
    """Omit the options that are not set, so that an agent that lacks one of them can still read the others."""
    return {name: value for name, value in asdict(options).items() if value}


def options_from_document(document: Document) -> ContainerOptions:
    fields: Document = {name: tuple(value) if isinstance(value, list) else value for name, value in document.items()}
    return ContainerOptions(**fields)
