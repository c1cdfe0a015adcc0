"""Podman's native API, used where its Docker-compatible API falls short (for example, it ignores GPU requests)."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

GPU_KIND = "nvidia.com/gpu"
"""The Container Device Interface (CDI) kind that NVIDIA's toolkit uses for GPUs."""
FIELD_NAMES = {
    "Image": "image",
    "Labels": "labels",
    "Entrypoint": "entrypoint",
    "Cmd": "command",
    "StopTimeout": "stop_timeout",
    "User": "user",
    "WorkingDir": "work_dir",
    "Hostname": "hostname",
}
HOST_FIELD_NAMES = {
    "ExtraHosts": "hostadd",
    "Dns": "dns_server",
    "ShmSize": "shm_size",
    "Sysctls": "sysctl",
    "CapAdd": "cap_add",
    "CapDrop": "cap_drop",
    "ReadonlyRootfs": "read_only_filesystem",
    "Init": "init",
    "GroupAdd": "groups",
}
CPU_FIELD_NAMES = {"CpusetCpus": "cpus", "CpuPeriod": "period", "CpuQuota": "quota"}
UINT64 = 2**64


def translate_settings(name: str, settings: Mapping[str, Any]) -> dict[str, Any]:
    """Convert Docker API settings to a Podman spec. Covers only the fields that agent/jobs/containers.py sets."""
    host = settings["HostConfig"]
    binds = [_split_bind(bind) for bind in host["Binds"]]
    spec = {
        **{
            podman_name: settings[docker_name]
            for docker_name, podman_name in FIELD_NAMES.items()
            if docker_name in settings
        },
        **{podman_name: host[field] for field, podman_name in HOST_FIELD_NAMES.items() if field in host},
        "name": name,
        "create_working_dir": True,
        "env": dict(variable.split("=", 1) for variable in settings["Env"]),
        "devices": [{"path": device} for device in _list_devices(host)],
        "mounts": [
            {"type": "bind", "source": source, "destination": path, "options": ["rbind", *options]}
            for source, path, options in binds
            if source.startswith("/")
        ],
        "volumes": [
            {"Name": source, "Dest": path, "Options": options}
            for source, path, options in binds
            if not source.startswith("/")
        ],
        "portmappings": [_port(inner, outer) for inner, outers in host["PortBindings"].items() for outer in outers],
        "log_configuration": {"driver": "k8s-file", "size": int(host["LogConfig"]["Config"]["max-size"])},
    }
    if limits := _resource_limits(host):
        spec["resource_limits"] = limits
    spec["mounts"] += [
        {"type": "tmpfs", "source": "tmpfs", "destination": path, "options": options.split(",")}
        for path, options in host.get("Tmpfs", {}).items()
    ]
    if "Ulimits" in host:
        spec["r_limits"] = [
            {"type": limit["Name"], "soft": limit["Soft"] % UINT64, "hard": limit["Hard"] % UINT64}
            for limit in host["Ulimits"]
        ]
    if "no-new-privileges" in host.get("SecurityOpt", ()):
        spec["no_new_privileges"] = True
    if "StopSignal" in settings:
        spec["stop_signal"] = int(settings["StopSignal"])
    if "NetworkingConfig" in settings:
        spec["netns"] = {"nsmode": "bridge"}
        endpoints = settings["NetworkingConfig"]["EndpointsConfig"]
        spec["networks"] = {network: _endpoint(endpoint) for network, endpoint in endpoints.items()}
    elif "NetworkMode" in host:
        spec["netns"] = {"nsmode": host["NetworkMode"]}
    return spec


def has_cpusets(info: Any) -> bool:
    """Return True if Podman's native /info response shows cpuset support.

    Rootless Podman applies limits only with cgroup v2 and systemd, and systemd does not delegate cpuset by default.
    """
    match info:
        case {"host": {"cgroupControllers": list(controllers), "security": {"rootless": rootless}} as host}:
            has_cgroups = not rootless or (host.get("cgroupVersion"), host.get("cgroupManager")) == ("v2", "systemd")
            return has_cgroups and "cpuset" in controllers
    return False


def with_engine_groups(spec: Mapping[str, Any]) -> dict[str, Any]:
    """Keep a rootless engine's own groups, because the node's group IDs mean nothing in its user namespace."""
    return {**spec, "groups": [], "annotations": {"run.oci.keep_original_groups": "1"}}


def _resource_limits(host: Mapping[str, Any]) -> dict[str, Any]:
    limits: dict[str, Any] = {}
    if host["Memory"]:
        limits["memory"] = {"limit": host["Memory"], "swap": host["MemorySwap"]}
    if cpu := {podman_name: host[field] for field, podman_name in CPU_FIELD_NAMES.items() if field in host}:
        limits["cpu"] = cpu
    if "PidsLimit" in host:
        limits["pids"] = {"limit": host["PidsLimit"]}
    return limits


def _list_devices(host: Mapping[str, Any]) -> list[str]:
    devices = ["{PathOnHost}:{PathInContainer}:{CgroupPermissions}".format(**node) for node in host.get("Devices", ())]
    for request in host.get("DeviceRequests", ()):
        devices += [name if request.get("Driver") == "cdi" else f"{GPU_KIND}={name}" for name in request["DeviceIDs"]]
    return devices


def _split_bind(bind: str) -> tuple[str, str, list[str]]:
    source, path, *options = bind.split(":")
    return source, path, options[0].split(",") if options else []


def _endpoint(endpoint: Mapping[str, Any]) -> dict[str, Any]:
    return {
        "static_ips": [endpoint["IPAMConfig"]["IPv4Address"]],
        "static_mac": endpoint["MacAddress"],
        "aliases": endpoint["Aliases"],
    }


def _port(inner: str, outer: Mapping[str, str]) -> dict[str, Any]:
    number, _, protocol = inner.partition("/")
    return {
        "host_ip": outer["HostIp"],
        "host_port": int(outer["HostPort"]),
        "container_port": int(number),
        "protocol": protocol,
    }
