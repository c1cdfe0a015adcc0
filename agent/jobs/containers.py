"""Builds the container runner's input from a start request."""

from __future__ import annotations

import ipaddress
import json
import math
import posixpath
from collections.abc import Mapping, Sequence
from pathlib import Path

from rmctl.agent.container_options import ContainerOptions
from rmctl.agent.containers.addresses import Endpoint, mac_address_of
from rmctl.agent.containers.runner import LOG_BYTES, MIB
from rmctl.agent.files.directories import InstanceDirectory
from rmctl.agent.hardware.local_device import NO_ACCESS, DeviceAccess
from rmctl.agent.jobs.environment import gpus_of
from rmctl.agent.jobs.fork_client import ISOLATED_PYTHON, ROOT
from rmctl.agent.jobs.port_addresses import list_bind_addresses
from rmctl.agent.shim.processes import SELF_CONTAINED
from rmctl.agent.start_request import StartRequest
from rmctl.resources.canonical_json import Document
from rmctl.resources.installation import is_loopback
from rmctl.resources.names import ONE_OFF_JOB
from rmctl.resources.ports import port_numbers
from rmctl.resources.records.container_options import HOST_GATEWAY, SIGNALS, mount_point
from rmctl.resources.records.copies import SHARED, legacy_name
from rmctl.resources.records.images import JOB_DIRECTORY, split_mode

CODE = """\
import sys
sys.path.append(sys.argv[1])
from rmctl.agent.containers.runner import main
sys.exit(main(sys.argv[2:]))
"""
RUNNER = (*ISOLATED_PYTHON, CODE, ROOT)
LOG = {"Type": "json-file", "Config": {"max-size": str(LOG_BYTES)}}
FAST_ARP_EXPIRY = {
    "net.ipv4.neigh.eth0.base_reachable_time_ms": "1000",
    "net.ipv4.neigh.eth0.delay_first_probe_time": "0",
    "net.ipv4.neigh.eth0.retrans_time_ms": "200",
}
"""With these, a container notices its gateway's new MAC address within seconds instead of about a minute."""
CPU_PERIOD_MICROSECONDS = 100_000
"""The limit is sent as a quota, because Docker rejects a `NanoCpus` above the number of the node's CPUs."""
INSTANCE, OWNER, JOB = "rmctl.instance", "rmctl.agent", "rmctl.job"
"""Container and volume labels. The owner is the agent's data directory, because agents may share an engine."""


def runner_input(
    request: StartRequest,
    env: Mapping[str, str],
    *,
    engine: Path,
    image: str,
    binds: Sequence[str],
    own: InstanceDirectory,
    address: str,
    owner: str,
    cpu_list: str,
    endpoint: Endpoint | None,
    access: DeviceAccess = NO_ACCESS,
) -> str:
    """Return the runner's JSON request. `env` is the container's complete environment, including secrets.

    `engine` is the engine's socket, and `image` is a name that the engine can resolve. `binds` lists the agent
    directories to mount, in the engine's API format. `own` is the instance directory.
    """
    labels = {OWNER: owner, JOB: request.directory_name}
    return json.dumps(
        {
            "socket": str(engine),
            "name": request.instance,
            "grace": request.stop_grace_seconds,
            "started": str(own.container),
            "reason": str(own.reason),
            "exited": str(own.path / SELF_CONTAINED),
            "has_gpus": bool(gpus_of(request.devices)),
            "prefers_job_directory": _prefers_job_directory(request),
            "secrets": [env[name] for name in request.referenced_secrets],
            "volumes": {name: {OWNER: owner} for name in engine_volumes(request)},
            "container": {
                **settings_of(request, env, binds, address, cpu_list, endpoint, access),
                "Image": image,
                "Labels": {**labels, INSTANCE: request.instance},
            },
        }
    )


def _prefers_job_directory(request: StartRequest) -> bool:
    """Return True for a command of `rmctl run` that nobody follows, and that leaves its working directory open."""
    is_one_off = request.job.rpartition(".")[2].partition("-")[0] == ONE_OFF_JOB  # a gang's members have a suffix
    has_own_command = bool(request.command) and not request.container.entrypoint
    return is_one_off and has_own_command and request.writable_directory and request.working_dir == "."


def engine_volumes(request: StartRequest) -> list[str]:
    sources = (source for source in request.container.volumes.values() if not source.startswith("/"))
    return [volume_name(request, split_mode(source)[0]) for source in sources]


def mount_points(request: StartRequest, engine_volume: str) -> list[str]:
    """Return the paths at which the job mounts an engine volume."""
    names = {path: split_mode(source)[0] for path, source in request.container.volumes.items()}
    return [posixpath.normpath(path) for path, name in names.items() if volume_name(request, name) == engine_volume]


def volume_name(request: StartRequest, name: str) -> str:
    """Return the engine's name for a volume. It is unique because project, job and volume names contain no dots."""
    if name in request.container.mounts:
        return request.container.mounts[name].copy.name
    owner = f"{request.job.rpartition('.')[0]}.{SHARED}" if name in request.container.bundle_volumes else request.job
    return legacy_name(request.project, owner, name)


def settings_of(
    request: StartRequest,
    env: Mapping[str, str],
    binds: Sequence[str],
    address: str,
    cpu_list: str = "",
    endpoint: Endpoint | None = None,
    access: DeviceAccess = NO_ACCESS,
) -> Document:
    """Return the container's configuration in the engine's API format, without the image."""
    container = request.container
    all_binds = [
        *map(_relabelled, binds),
        *(_bind(request, path, source) for path, source in container.volumes.items()),
    ]
    bindings = _port_bindings(request, address)
    memory_bytes = request.memory_mib * MIB
    settings: Document = {
        "Env": [f"{name}={text}" for name, text in env.items()],
        "StopTimeout": math.ceil(request.stop_grace_seconds),  # for when the engine itself stops the container
        "ExposedPorts": {port: {} for port in bindings},
        "HostConfig": {
            "Binds": all_binds,
            "PortBindings": bindings,
            "Memory": memory_bytes,
            "MemorySwap": memory_bytes,  # memory plus swap; the default is twice the memory
            "LogConfig": LOG,
            **_host_options(container.options, address),
            **_device_options(gpus_of(request.devices), access),
        },
    }
    if groups := [*container.options.group_add, *map(str, access.groups)]:
        settings["HostConfig"]["GroupAdd"] = groups
    if cpu_list:
        settings["HostConfig"]["CpusetCpus"] = cpu_list
    if container.network:
        settings["HostConfig"]["NetworkMode"] = container.network
    if endpoint is not None:
        _join_network(settings, endpoint)
    if container.user:
        settings["User"] = container.user
    if container.options.hostname:
        settings["Hostname"] = container.options.hostname
    if container.options.stop_signal:
        settings["StopSignal"] = str(SIGNALS[container.options.stop_signal])
    if container.entrypoint:
        settings["Entrypoint"] = list(container.entrypoint)
    if request.command:
        settings["Cmd"] = list(request.command)
    if request.working_dir != ".":
        absolute = request.working_dir.startswith("/")
        settings["WorkingDir"] = request.working_dir if absolute else f"{JOB_DIRECTORY}/{request.working_dir}"
    return settings


def _join_network(settings: Document, endpoint: Endpoint) -> None:
    """Connect the container to its private network. The job's own `extraHosts` and `localhost` take precedence."""
    host = settings["HostConfig"]
    extra = [entry.replace(f":{HOST_GATEWAY}", f":{endpoint.gateway}") for entry in host.get("ExtraHosts", ())]
    defined = {"localhost", *(entry.partition(":")[0] for entry in extra)}
    host["ExtraHosts"] = extra + [f"{name}:{address}" for name, address in endpoint.hosts if name not in defined]
    host["NetworkMode"] = endpoint.network
    if not endpoint.has_stable_gateway:
        host["Sysctls"] = FAST_ARP_EXPIRY | host.get("Sysctls", {})
    settings["NetworkingConfig"] = {
        "EndpointsConfig": {
            endpoint.network: {
                "IPAMConfig": {"IPv4Address": str(endpoint.address)},
                "MacAddress": mac_address_of(endpoint.address),
                "Aliases": list(endpoint.aliases),
            }
        }
    }


def _host_options(options: ContainerOptions, address: str) -> Document:
    """Return the `HostConfig` fields for the options that are set."""
    fields: Document = {
        "ExtraHosts": [f"{name}:{_host_address(target, address)}" for name, target in options.extra_hosts.items()],
        "Dns": list(options.dns),
        "ShmSize": options.shm_mib * MIB,
        "Tmpfs": {mount_point(path): _tmpfs_options(text) for path, text in options.tmpfs.items()},
        "Ulimits": [
            {"Name": name, "Soft": limit["soft"], "Hard": limit["hard"]} for name, limit in options.ulimits.items()
        ],
        "Sysctls": dict(options.sysctls),
        "CapAdd": list(options.cap_add),
        "CapDrop": list(options.cap_drop),
        "SecurityOpt": ["no-new-privileges"] if options.no_new_privileges else [],
        "ReadonlyRootfs": options.read_only,
        "Init": options.init,
        "CpuPeriod": CPU_PERIOD_MICROSECONDS if options.cpu_limit_milli else 0,
        "CpuQuota": options.cpu_limit_milli * CPU_PERIOD_MICROSECONDS // 1000,
        "PidsLimit": options.pids_limit,
    }
    return {name: value for name, value in fields.items() if value}


def _device_options(gpus: Sequence[str], access: DeviceAccess) -> Document:
    """Return the `HostConfig` fields that admit the container to exactly its devices."""
    requests = ({"DeviceIDs": list(gpus), "Capabilities": [["gpu"]]}, {"DeviceIDs": list(access.cdi), "Driver": "cdi"})
    fields: Document = {
        "DeviceRequests": [request for request in requests if request["DeviceIDs"]],
        "Devices": [{"PathOnHost": path, "PathInContainer": path, "CgroupPermissions": "rw"} for path in access.paths],
    }
    return {name: value for name, value in fields.items() if value}


def _host_address(target: str, address: str) -> str:
    """Resolve `host-gateway` to the node's address, where its jobs listen.

    A container cannot use a loopback address or a host name for this, so the engine then chooses its own gateway.
    """
    if target != HOST_GATEWAY:
        return target
    try:
        return target if ipaddress.ip_address(address).is_loopback else address
    except ValueError:
        return target


def _tmpfs_options(text: str) -> str:
    """Add `noexec` unless the options decide it, because that is Docker's default but not Podman's."""
    options = text.split(",") if text else []
    return ",".join(options if {"exec", "noexec"} & set(options) else [*options, "noexec"])


def _relabelled(bind: str) -> str:
    """Have the engine relabel an agent-owned path for SELinux. Shared host directories keep their labels.

    The option is `z` rather than the private `Z`, because two instances of a job may use its directory concurrently.
    """
    mount, mode = split_mode(bind)
    return f"{mount}{mode},z" if mode else f"{mount}:z"


def _bind(request: StartRequest, path: str, source: str) -> str:
    name, mode = split_mode(source)
    return f"{name if name.startswith('/') else volume_name(request, name)}:{path}{mode}"


def _port_bindings(request: StartRequest, address: str) -> dict[str, list[Document]]:
    """Return the bindings of each container port. The engines' API has no ranges, so a range is bound port by port."""
    container = request.container
    bindings: dict[str, list[Document]] = {}
    for port in request.ports:
        hosts = list_bind_addresses(container.address_of(port, address))
        if port in request.edge_ports:  # the node's own proxy may resolve its name to another loopback address
            hosts = sorted({*hosts, *filter(is_loopback, list_bind_addresses(address))})
        if container.floating_ip and container.floating_ip not in hosts and port not in container.loopback_ports:
            hosts.append(container.floating_ip)
        numbers, protocol = port_numbers(port), port.partition("/")[2]
        for inner, number in enumerate(numbers, container.inner_ports.get(port, numbers[0])):
            bindings.setdefault(f"{inner}/{protocol}", []).extend(
                {"HostIp": host, "HostPort": str(number)} for host in hosts
            )
    return bindings
