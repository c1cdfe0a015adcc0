"""Reads the facts about a host, without changing it."""

from __future__ import annotations

import errno
import grp
import hashlib
import json
import platform
import re
import shutil
import socket
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path

from rmctl.cli.setup.host.env_files import ENV_HEADER, OWNER_GROUP, last_flag, list_flags, parse_env
from rmctl.cli.setup.host.releases import list_added_packages, list_packages, list_releases
from rmctl.cli.setup.host.system import UNIT_DIRECTORY, StepFailed, env_file, read, run, unit_properties
from rmctl.resources.distributions import list_ids
from rmctl.resources.installation import (
    CONFIGURATION,
    CONTAINER_BRIDGE,
    DISTRIBUTION,
    PROGRAM,
    RELEASES,
    REQUIREMENTS,
    SENT_FILES,
    SERVER_DATA,
    SETTINGS,
    UNITS,
)

AGENT_DATA = "/var/lib/rmctl-agent"
REHEARSAL_PARENT = "/var/tmp"  # noqa: S108 (systemd creates a private directory there)
RESTORED_FROM = f"{CONFIGURATION}/restored-from"
BACKUP_DROP_IN = f"{UNIT_DIRECTORY}/rmctl-server.service.d/setup-backups.conf"
OWNERS_DROP_IN = f"{UNIT_DIRECTORY}/rmctl-agent.service.d/with-owners.conf"
PROGRAMS = ("docker", "dockerd", "haproxy", "nft", "nginx", "podman", "restic", "rsync")
VERSION_ARGUMENTS = {"haproxy": "-v", "nginx": "-V", "restic": "version"}
STREAM_MODULE_FILES = ("etc/nginx/modules-enabled/*-stream.conf", "usr/share/nginx/modules/mod-stream.conf")
"""The files through which the edge's configuration loads the module."""
TCP_LISTEN = "0A"
CONNECT_TIMEOUT_SECONDS = 5
NO_SYSTEMD = "systemd is not running; use a host that boots with it, or see docs/nodes.md#join-by-hand"

_listeners: list[socket.socket] = []


@dataclass(frozen=True, kw_only=True)
class Service:
    running: str | None
    """The installation that the process is running. After an interrupted upgrade, the link is ahead of it."""
    program: str = PROGRAM
    logs_to_journal: bool = True
    is_disabled: bool = False
    env: str = field(default="", repr=False)
    """The text of its environment file."""


@dataclass(frozen=True, kw_only=True)
class Server(Service):
    data: str = SERVER_DATA
    database_bytes: int = 0
    has_store_url: bool = False
    has_own_command: bool = False
    """True if a drop-in has changed the unit's arguments."""
    settings: str = field(default="", repr=False)
    """The text of the file that its `--config` names."""
    digests: dict[str, str] = field(default_factory=dict, repr=False)
    """The digests of the files that `setup --config` may replace."""
    restored_from: str = ""


@dataclass(frozen=True, kw_only=True)
class Agent(Service):
    address: str
    owns_address: bool = True
    data: str = AGENT_DATA
    servers: tuple[str, ...] = ()
    authority: str = ""
    store_id: str = ""
    epoch: int = 0
    """With `store_id`, the latest database that it has been connected to."""
    owner_group: str = ""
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
    distribution_ids: tuple[str, ...] = ()
    has_firewalld: bool = False
    programs: tuple[str, ...] = ()
    program_versions: dict[str, str] = field(default_factory=dict)
    lacks_stream_module: bool = False
    lacks_ca_certificates: bool = False
    """Only a host with apt can, because dnf depends on them."""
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
        raise StepFailed(NO_SYSTEMD)
    if not shutil.which("ip"):
        raise StepFailed("`ip` is not installed; install the package iproute2, or iproute")
    server, agent = _find_server(), _find_agent()
    linked = str(Path(PROGRAM).resolve().parent.parent) if Path(PROGRAM).exists() else None
    in_use = {Path(prefix) for prefix in (linked, *(each.running for each in (server, agent) if each)) if prefix}
    installed = {prefix: list_packages(prefix).get(DISTRIBUTION) for prefix in in_use}
    return HostFacts(
        name=last_flag(list_flags(agent.env if agent else "", "agent"), "--node")
        or socket.gethostname().partition(".")[0],
        machine_id=read("/etc/machine-id").strip(),
        systemd_version=int(re.findall(r"\d+", run("systemctl", "--version"))[0]),
        python=_describe_python(),
        addresses=_list_addresses(),
        disks={
            path: _disk(Path(path)) for path in (RELEASES, REHEARSAL_PARENT, server.data if server else SERVER_DATA)
        },
        distribution_ids=list_ids(),
        has_firewalld=run("systemctl", "is-active", "firewalld", check=False) == "active",
        programs=tuple(filter(shutil.which, PROGRAMS)),
        program_versions=read_program_versions(),
        lacks_stream_module=lacks_stream_module(),
        lacks_ca_certificates="apt" in list_ids() and not Path("/etc/ssl/certs/ca-certificates.crt").exists(),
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
    unit = unit_properties("server")
    env = read(env_file("server"))
    flags = list_flags(env, "server")
    data = last_flag(flags, "--data") or parse_env(env).get("RM_DATA", SERVER_DATA)
    size = sum(path.stat().st_size for path in Path(data).glob("state.db*"))
    if not (size or env_file("server").exists() or unit["MainPID"] != "0"):
        return None
    config = last_flag(flags, "--config")
    files = (env_file("server"), Path(SETTINGS), Path(BACKUP_DROP_IN), *Path(SENT_FILES).rglob("*"))
    return Server(
        running=None if _is_crashing(unit, data) else _find_installation(unit),
        program=_program(unit),
        logs_to_journal=_logs_to_journal(unit),
        env=env,
        data=data,
        database_bytes=size,
        has_store_url=bool(last_flag(flags, "--store") or parse_env(env).get("RM_SERVER_STORE")),
        is_disabled=_is_disabled(unit),
        has_own_command=bool(unit["ExecStart"]) and " server $RMCTL_SERVER_FLAGS ;" not in unit["ExecStart"],
        settings=read(config) if config else "",
        digests={str(path): digest(read(path)) for path in files if path.is_file()},
        restored_from=read(RESTORED_FROM),
    )


def _is_crashing(unit: dict[str, str], data: str) -> bool:
    """A server that exits at every start has a process most of the time."""
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(CONNECT_TIMEOUT_SECONDS)
        return unit["NRestarts"] != "0" and probe.connect_ex(f"{data}/rmctl.sock") in (errno.ENOENT, errno.ECONNREFUSED)


def _find_agent() -> Agent | None:
    unit = unit_properties("agent")
    env = read(env_file("agent"))
    flags = list_flags(env, "agent")
    data = Path(last_flag(flags, "--data") or AGENT_DATA)
    has_credential = (data / "credential").exists()
    if not (has_credential or env_file("agent").exists() or unit["MainPID"] != "0"):
        return None
    address = last_flag(flags, "--address") or "127.0.0.1"
    epoch = {}
    with suppress(ValueError):
        epoch = json.loads(read(data / "epoch"))
    return Agent(
        running=_find_installation(unit),
        program=_program(unit),
        logs_to_journal=_logs_to_journal(unit),
        env=env,
        is_disabled=_is_disabled(unit),
        data=str(data),
        address=address,
        owns_address=_is_own_address(address),
        servers=tuple(re.findall(r"[^,\s]+", last_flag(flags, "--server") or parse_env(env).get("RM_AGENTS", ""))),
        authority=read(data / "ca.pem").strip(),
        store_id=epoch.get("store", ""),
        epoch=epoch.get("number", 0),
        has_credential=has_credential,
        has_jobs=any(data.glob("jobs/*")),
        is_adopted=ENV_HEADER not in env or unit["User"] not in ("", "rmctl-agent"),
        in_docker_group=_is_in_docker_group(unit["MainPID"]),
        owner_group=parse_env(env).get(OWNER_GROUP, "lab") if "--run-as-owner" in unit["ExecStart"] else "",
    )


def digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogateescape")).hexdigest()


def has_group(name: str) -> bool:
    with suppress(KeyError):
        return bool(grp.getgrnam(name))
    return False


def _find_installation(unit: dict[str, str]) -> str | None:
    interpreter = read(f"/proc/{unit['MainPID']}/cmdline").partition("\0")[0]
    return str(Path(interpreter).parent.parent) if interpreter else None


def _program(unit: dict[str, str]) -> str:
    match = re.search(r"path=(\S+)", unit["ExecStart"])
    return match[1] if match else PROGRAM


def _is_disabled(unit: dict[str, str]) -> bool:
    return unit["UnitFileState"] in ("disabled", "masked")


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


def is_answering(address: str, port: int, own_addresses: list[str]) -> bool:
    """Return True if a machine other than the one with `own_addresses` accepts a connection."""
    with suppress(OSError), socket.create_connection((address, port), CONNECT_TIMEOUT_SECONDS) as connection:
        return connection.getpeername()[0] not in own_addresses
    return False


def find_connection_problem(address: str, port: int) -> str | None:
    try:
        socket.create_connection((address, port), CONNECT_TIMEOUT_SECONDS).close()
    except OSError as error:
        return (error.strerror or str(error)).lower()
    return None
