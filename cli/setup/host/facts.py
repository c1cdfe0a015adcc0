"""Reads the facts about a host, without changing it."""

from __future__ import annotations

import grp
import json
import platform
import re
import shlex
import shutil
import socket
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from itertools import pairwise
from pathlib import Path

from rmctl.cli.setup.host.releases import DISTRIBUTION, list_added_packages, list_packages, list_releases
from rmctl.cli.setup.host.system import UNIT_DIRECTORY, Role, StepFailed, env_file, read, run, unit_properties
from rmctl.resources.installation import PROGRAM, RELEASES, REQUIREMENTS, SERVER_DATA, UNITS

AGENT_DATA = "/var/lib/rmctl-agent"
REHEARSAL_PARENT = "/var/tmp"  # noqa: S108 (systemd creates a private directory there)
ENV_HEADER = "# Written once by rmctl setup. Edit it as you like, and restart the unit.\n"
CONTAINER_BRIDGE = re.compile(r"docker|br-[0-9a-f]{12}|podman|cni|virbr|lx[cd]br|veth")
PROGRAMS = ("apt-get", "docker", "dockerd", "haproxy", "nginx", "podman", "restic", "rsync")
VERSION_ARGUMENTS = {"haproxy": "-v", "nginx": "-V", "restic": "version"}
STREAM_MODULE_FILES = ("etc/nginx/modules-enabled/*-stream.conf", "usr/share/nginx/modules/mod-stream.conf")
"""The files through which the edge's configuration loads the module."""
TCP_LISTEN = "0A"
CONNECT_TIMEOUT_SECONDS = 5

_listeners: list[socket.socket] = []


@dataclass(frozen=True, kw_only=True)
class Service:
    running: str | None
    """The installation that the process is running. After an interrupted upgrade, the link is ahead of it."""
    program: str = PROGRAM
    logs_to_journal: bool = True


@dataclass(frozen=True, kw_only=True)
class Server(Service):
    data: str = SERVER_DATA
    database_bytes: int = 0
    agent_listeners: tuple[str, ...] = ()
    has_store_url: bool = False


@dataclass(frozen=True, kw_only=True)
class Agent(Service):
    address: str
    owns_address: bool = True
    authority: str = ""
    has_credential: bool = False
    has_jobs: bool = False
    is_adopted: bool = False
    """True if it was installed by hand."""
    in_docker_group: bool = False
    """Describes the process, which gets a new group only when it restarts."""


@dataclass(frozen=True)
class Disk:
    device: int
    free_bytes: int


@dataclass(frozen=True)
class Python:
    executable: str
    minor: int
    architecture: str
    glibc_minor: int
    has_ensurepip: bool
    is_prerelease: bool = False


@dataclass(frozen=True, kw_only=True)
class HostFacts:
    name: str
    """The node's name: the agent's `--node`, or else the short host name."""
    machine_id: str
    systemd_version: int
    python: Python
    addresses: tuple[str, ...]
    """The IPv4 addresses outside container bridges."""
    disks: dict[str, Disk]
    programs: tuple[str, ...] = ()
    program_versions: dict[str, str] = field(default_factory=dict)
    lacks_stream_module: bool = False
    listening_ports: tuple[int, ...] = ()
    first_unprivileged_port: int = 1024
    linked: str | None = None
    """The installation that /usr/local/bin/rmctl belongs to."""
    versions: dict[str, str]
    """The version of each linked or running installation that is a virtual environment."""
    releases: tuple[str, ...] = ()
    requirements: str = ""
    added_packages: tuple[str, ...] = ()
    edited_units: tuple[str, ...] = ()
    server: Server | None = None
    agent: Agent | None = None


def read_facts() -> HostFacts:
    if not Path("/run/systemd/system").is_dir():
        raise StepFailed("systemd is not running; use a host that boots with it, or see docs/nodes.md#add-a-machine")
    if not shutil.which("ip"):
        raise StepFailed("`ip` is not installed; install the package iproute2, or iproute")
    server, agent = _find_server(), _find_agent()
    linked = str(Path(PROGRAM).resolve().parent.parent) if Path(PROGRAM).exists() else None
    in_use = {Path(prefix) for prefix in (linked, *(each.running for each in (server, agent) if each)) if prefix}
    installed = {prefix: list_packages(prefix).get(DISTRIBUTION) for prefix in in_use}
    return HostFacts(
        name=_last_flag("agent", "--node") or socket.gethostname().partition(".")[0],
        machine_id=read("/etc/machine-id").strip(),
        systemd_version=int(re.findall(r"\d+", run("systemctl", "--version"))[0]),
        python=_describe_python(),
        addresses=_list_addresses(),
        disks={
            path: _disk(Path(path)) for path in (RELEASES, REHEARSAL_PARENT, server.data if server else SERVER_DATA)
        },
        programs=tuple(filter(shutil.which, PROGRAMS)),
        program_versions=read_program_versions(),
        lacks_stream_module=lacks_stream_module(),
        listening_ports=_list_listening_ports(),
        first_unprivileged_port=int(read("/proc/sys/net/ipv4/ip_unprivileged_port_start")),
        linked=linked,
        versions={str(prefix): own.version for prefix, own in installed.items() if own and read(prefix / "pyvenv.cfg")},
        releases=list_releases(),
        requirements=read(REQUIREMENTS),
        added_packages=tuple(sorted({name for prefix in in_use for name in list_added_packages(prefix)})),
        edited_units=_list_edited_units({*in_use, *map(Path, list_releases())}),
        server=server,
        agent=agent,
    )


def _find_server() -> Server | None:
    """The manual copies every unit to every machine, so a unit file says nothing about a host's role."""
    unit, variables = unit_properties("server"), parse_env(read(env_file("server")))
    data = _last_flag("server", "--data") or variables.get("RM_DATA", SERVER_DATA)
    size = sum(path.stat().st_size for path in Path(data).glob("state.db*"))
    if not (size or env_file("server").exists() or unit["MainPID"] != "0"):
        return None
    return Server(
        running=_find_installation(unit),
        program=_program(unit),
        logs_to_journal=_logs_to_journal(unit),
        data=data,
        database_bytes=size,
        agent_listeners=_flag_values("server", "--agents"),
        has_store_url=bool(_last_flag("server", "--store") or variables.get("RM_SERVER_STORE")),
    )


def _find_agent() -> Agent | None:
    unit, data = unit_properties("agent"), Path(_last_flag("agent", "--data") or AGENT_DATA)
    has_credential = (data / "credential").exists()
    if not (has_credential or env_file("agent").exists() or unit["MainPID"] != "0"):
        return None
    address = _last_flag("agent", "--address") or "127.0.0.1"
    return Agent(
        running=_find_installation(unit),
        program=_program(unit),
        logs_to_journal=_logs_to_journal(unit),
        address=address,
        owns_address=_is_own_address(address),
        authority=read(data / "ca.pem").strip(),
        has_credential=has_credential,
        has_jobs=any(data.glob("jobs/*")),
        is_adopted=ENV_HEADER not in read(env_file("agent")) or unit["User"] not in ("", "rmctl-agent"),
        in_docker_group=_is_in_docker_group(unit["MainPID"]),
    )


def parse_env(text: str) -> dict[str, str]:
    """Parse a systemd environment file, in which the last assignment counts."""
    joined = re.sub(r"(?m)^\s*[#;].*", "", text).replace("\\\n", "")
    assignments = re.findall(r"""(?m)^\s*(\w+)[ \t]*=[ \t]*(?:"((?:[^"\\]|\\.)*)"|'([^']*)'|(.*))""", joined)
    return {
        name: single or re.sub(r"\\(.)", r"\1", double or bare.strip()) for name, double, single, bare in assignments
    }


def _flag_values(role: Role, flag: str) -> tuple[str, ...]:
    flags = shlex.split(parse_env(read(env_file(role))).get(f"RMCTL_{role.upper()}_FLAGS", ""))
    words = (part for word in flags for part in word.split("=", 1 if word.startswith("--") else 0))
    return tuple(value for name, value in pairwise(words) if name == flag)


def _last_flag(role: Role, flag: str) -> str | None:
    return next(reversed(_flag_values(role, flag)), None)


def _find_installation(unit: dict[str, str]) -> str | None:
    interpreter = read(f"/proc/{unit['MainPID']}/cmdline").partition("\0")[0]
    return str(Path(interpreter).parent.parent) if interpreter else None


def _program(unit: dict[str, str]) -> str:
    match = re.search(r"path=(\S+)", unit["ExecStart"])
    return match[1] if match else PROGRAM


def _logs_to_journal(unit: dict[str, str]) -> bool:
    is_installed = bool(unit["ExecStart"])
    return not is_installed or unit["StandardOutput"].startswith("journal")


def _is_own_address(address: str) -> bool:
    with suppress(OSError):
        for family, kind, _, _, resolved in socket.getaddrinfo(address, 0, type=socket.SOCK_STREAM):
            with suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(resolved)
                return True
    return False


def _is_in_docker_group(pid: str) -> bool:
    groups = read(f"/proc/{pid}/status").partition("Groups:")[2].partition("\n")[0].split()
    with suppress(KeyError):
        return str(grp.getgrnam("docker").gr_gid) in groups
    return False


def _describe_python() -> Python:
    glibc = platform.libc_ver()[1] or "2.0"
    return Python(
        executable=str(Path(sys.executable).resolve()),
        minor=sys.version_info.minor,
        architecture=platform.machine(),
        glibc_minor=int(glibc.split(".")[1]),
        has_ensurepip=find_spec("ensurepip") is not None,
        is_prerelease=sys.version_info.releaselevel != "final",
    )


def read_program_versions() -> dict[str, str]:
    versions = {}
    for program in filter(shutil.which, VERSION_ARGUMENTS):
        if match := re.search(r"\d+(\.\d+)+", _describe_build(program)):
            versions[program] = match[0]
    return versions


def lacks_stream_module() -> bool:
    if not shutil.which("nginx") or "--with-stream" in _describe_build("nginx").split():
        return False
    return not any(any(Path("/").glob(pattern)) for pattern in STREAM_MODULE_FILES)


def _describe_build(program: str) -> str:
    """nginx prints its version on the standard error."""
    return run("sh", "-c", '"$@" 2>&1', "sh", program, VERSION_ARGUMENTS[program], check=False)


def _list_addresses() -> tuple[str, ...]:
    interfaces = json.loads(run("ip", "-json", "-4", "address"))
    own = (interface for interface in interfaces if not CONTAINER_BRIDGE.match(interface.get("ifname", "")))
    return tuple(address["local"] for interface in own for address in interface.get("addr_info", ()))


def _disk(path: Path) -> Disk:
    existing = next(filter(Path.exists, (path, *path.parents)))
    return Disk(existing.stat().st_dev, shutil.disk_usage(existing).free)


def _list_listening_ports() -> tuple[int, ...]:
    rows = (line.split() for table in ("tcp", "tcp6") for line in read(f"/proc/net/{table}").splitlines())
    return tuple(sorted({int(row[1].partition(":")[2], 16) for row in rows if row[3] == TCP_LISTEN}))


def _list_edited_units(installations: set[Path]) -> tuple[str, ...]:
    """Return the units that no installation on this host has shipped."""
    shipped: dict[str, list[list[str]]] = {"rmctl-server.service": [], "rmctl-agent.service": []}
    for prefix in installations:
        for path in filter(Path.is_file, (prefix / UNITS).glob("rmctl-*")):
            shipped.setdefault(path.name, []).append(_directives(path))
    present = filter(Path.exists, (UNIT_DIRECTORY / name for name in sorted(shipped)))
    return tuple(path.name for path in present if _directives(path) not in shipped[path.name])


def _directives(unit: Path) -> list[str]:
    return [line for line in read(unit).splitlines() if line and not line.startswith("#")]


def listen(address: str, port: int) -> None:
    """Stand in for a server that is not running yet, so that the nodes can test their path to it."""
    _listeners.append(socket.create_server((address, port), backlog=socket.SOMAXCONN))


def stop_listening() -> None:
    while _listeners:
        _listeners.pop().close()


def find_connection_problem(address: str, port: int) -> str | None:
    try:
        socket.create_connection((address, port), CONNECT_TIMEOUT_SECONDS).close()
    except OSError as error:
        return (error.strerror or str(error)).lower()
    return None
