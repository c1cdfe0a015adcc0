"""Turns the order for an image into the order for the process that runs its container."""

from __future__ import annotations

import ipaddress
import json
import math
from collections.abc import Mapping, Sequence
from pathlib import Path

from rmctl.agent.containers.runner import LOG_BYTES
from rmctl.agent.jobs.environment import gpus_of
from rmctl.agent.jobs.folders import Folder
from rmctl.agent.jobs.launch import ROOT, START
from rmctl.agent.order import Order
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.images import JOB_FOLDER, split_mode

CODE = """\
import sys
sys.path.append(sys.argv[1])
from rmctl.agent.containers.runner import main
sys.exit(main(sys.argv[2:]))
"""
RUNNER = (*START, CODE, ROOT)
LOG = {"Type": "json-file", "Config": {"max-size": str(LOG_BYTES)}}
INSTANCE, OWNER, JOB = "rmctl.instance", "rmctl.agent", "rmctl.job"
"""Labels of containers and volumes. The owner is the agent, by its folder: others may use the same engine."""


def runner_input(
    order: Order,
    env: Mapping[str, str],
    *,
    engine: Path,
    image: str,
    binds: Sequence[str],
    own: Folder,
    address: str,
    owner: str,
    cpu_list: str,
) -> str:
    """The order for the runner. `env` is the whole environment of the container, with its secrets.

    `engine` is the socket of the engine, and `image` a name that it knows. `binds` has the agent's folders to mount, as
    the engine's API spells them, and `own` is the folder of the instance.
    """
    labels = {OWNER: owner, JOB: order.folder_name}
    return json.dumps(
        {
            "socket": str(engine),
            "name": order.instance,
            "grace": order.stop_grace_seconds,
            "started": str(own.container),
            "reason": str(own.reason),
            "volumes": {volume_name(order, name): labels for name in named_volumes(order)},
            "container": {
                **settings_of(order, env, binds, address, cpu_list),
                "Image": image,
                "Labels": {**labels, INSTANCE: order.instance},
            },
        }
    )


def named_volumes(order: Order) -> list[str]:
    return [source for source in order.container.volumes.values() if not source.startswith("/")]


def volume_name(order: Order, name: str) -> str:
    """The name that the engine knows. Projects, jobs and volumes contain no dots, so that it is unique."""
    return f"{order.folder_name}.{name}"


def settings_of(
    order: Order, env: Mapping[str, str], binds: Sequence[str], address: str, cpu_list: str = ""
) -> Document:
    """The container as the engine's API describes it, without its image."""
    chosen = order.container
    all_binds = [*map(_relabelled, binds), *(_bind(order, path, source) for path, source in chosen.volumes.items())]
    bindings: dict[str, list[Document]] = {}
    for port in order.ports:
        bindings.setdefault(_inner(order, port), []).append(_binding(port, address))
    memory_bytes = order.memory_mib * 1024 * 1024
    settings: Document = {
        "Env": [f"{name}={text}" for name, text in env.items()],
        "StopTimeout": math.ceil(order.stop_grace_seconds),  # for when the engine itself stops the container
        "ExposedPorts": {port: {} for port in bindings},
        "HostConfig": {
            "Binds": all_binds,
            "PortBindings": bindings,
            "Memory": memory_bytes,
            "MemorySwap": memory_bytes,  # memory plus swap; the default is twice the memory
            "LogConfig": LOG,
        },
    }
    if gpus := gpus_of(order.devices):
        settings["HostConfig"]["DeviceRequests"] = [{"DeviceIDs": list(gpus), "Capabilities": [["gpu"]]}]
    if cpu_list:
        settings["HostConfig"]["CpusetCpus"] = cpu_list
    if chosen.network:
        settings["HostConfig"]["NetworkMode"] = chosen.network
    if chosen.user:
        settings["User"] = chosen.user
    if chosen.entrypoint:
        settings["Entrypoint"] = list(chosen.entrypoint)
    if order.command:
        settings["Cmd"] = list(order.command)
    if order.working_dir != ".":
        absolute = order.working_dir.startswith("/")
        settings["WorkingDir"] = order.working_dir if absolute else f"{JOB_FOLDER}/{order.working_dir}"
    return settings


def _relabelled(bind: str) -> str:
    """Let the engine label one of the agent's own paths for SELinux. Shared directories of the node keep their label.

    The label is `z`, not the private `Z`, since two instances of a job may use its directory at the same time.
    """
    mount, mode = split_mode(bind)
    return f"{mount}{mode},z" if mode else f"{mount}:z"


def _bind(order: Order, path: str, source: str) -> str:
    if not source.startswith("/"):
        return f"{volume_name(order, source)}:{path}"
    folder, mode = split_mode(source)
    return f"{folder}:{path}{mode}"


def _inner(order: Order, port: str) -> str:
    """`80/tcp` for `8101/tcp` if the job wants that."""
    number, _, protocol = port.partition("/")
    return f"{order.container.inner_ports.get(port, number)}/{protocol}"


def _binding(port: str, address: str) -> Document:
    """Engines bind to IP addresses only: with a host name the port is open at all addresses."""
    try:
        host = str(ipaddress.ip_address(address))
    except ValueError:
        host = ""
    return {"HostIp": host, "HostPort": port.partition("/")[0]}
