"""Decides what to do on each host, as a pure function of the request and the facts."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from ipaddress import IPv4Network, ip_address
from itertools import count
from pathlib import Path
from typing import Literal, NamedTuple

from rmctl.api.pinned_authority import is_same_authority
from rmctl.cli.own_wheel import OwnWheel
from rmctl.cli.setup.host import env_files
from rmctl.cli.setup.host.facts import OWNERS_DROP_IN, HostFacts, Service
from rmctl.cli.setup.host.server_api import FleetFacts, FleetNode
from rmctl.cli.setup.host.system import env_file
from rmctl.cli.setup.inputs import BackupSource, UserSettings
from rmctl.cli.setup.settings import SettingsPlan, plan_settings
from rmctl.resources import selectors
from rmctl.resources.distributions import Distribution, find_distribution
from rmctl.resources.installation import RELEASES, SERVER_DATA, is_loopback, is_private
from rmctl.resources.kinds.edge import EdgeSpec
from rmctl.resources.kinds.pool import Disconnect
from rmctl.resources.records.proxies import PROGRAMS
from rmctl.store.capacity.offline_facts import Database, Roles

API_PORT, AGENT_PORT = 7443, 7444
WILDCARDS = ("0.0.0.0", "::")  # noqa: S104
CERTIFICATE_NAME = re.compile(r"[a-z0-9]+([.-]+[a-z0-9]+)*|[0-9a-f:]+")
EDGE_LABEL = "edge=yes"
RESTART_TIMEOUT_SECONDS = 20.0
OWNERS_UNIT = (Path(__file__).parents[1] / "units/with-owners.conf").read_text(encoding="utf-8")

Change = Literal["install", "start", "restart", "upgrade", "unchanged"]
"""An agent is installed until its node exists, and a server until it has a database."""
Engine = Literal["Docker", "Podman"]


class Endpoint(NamedTuple):
    host: str
    port: int

    @classmethod
    def parse(cls, listener: str) -> Endpoint:
        host, _, port = listener.rstrip("/").rpartition("://")[2].rpartition(":")
        return cls(host.strip("[]"), int(port))

    @property
    def is_loopback(self) -> bool:
        return is_loopback(self.host)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


@dataclass(frozen=True)
class SetupRequest:
    wheel: OwnWheel
    edges: tuple[str, ...] = ()
    docker: bool = False
    network: IPv4Network | None = None
    wheel_files: tuple[str, ...] | None = None
    """The file names in `--wheels`, or None if the hosts use their package index."""
    public_name: str = ""
    """The name or address at which ssh reaches the server."""
    settings: UserSettings | None = None
    definitions: dict[str, str] | None = None
    restore: BackupSource | None = None
    pool: str = ""
    agent_options: tuple[str, ...] = ()
    members: str = ""


@dataclass(frozen=True)
class StoredFacts:
    """What the server's host has on its disk. Each part is read only if the request depends on it."""

    database: Database | None = None
    definitions: dict[str, str] = field(default_factory=dict)
    roles: Roles = field(default_factory=Roles)


@dataclass(frozen=True, kw_only=True)
class HostPlan:
    target: str
    facts: HostFacts
    node: FleetNode | None
    address: str | None
    """None if the host has no single private address."""
    release: str
    server: Change | None
    agent: Change | None
    """None if the host does not have that role."""
    lacks_venv: bool
    missing_proxies: tuple[str, ...]
    engine: Engine
    """What `--docker` gives this host."""
    engine_programs: tuple[str, ...]
    """Those of the engine and the volumes' tools that have to be installed."""
    grants_docker: bool
    lowers_port_limit: bool
    joins_edge: bool
    is_edge: bool
    extras: tuple[str, ...]
    """The requirements that the server's settings imply."""
    installs_restic: bool
    agent_files: dict[str, str] = field(default_factory=dict, repr=False)
    """The agent's files that change."""
    is_redirected: bool = False
    """True if the agent has to be pointed at a restored server."""
    gains_owners: bool = False
    installs_ca_certificates: bool = False
    """The server verifies forges against the system's CAs."""

    @property
    def stages(self) -> bool:
        return self.release not in self.facts.releases

    @property
    def distribution(self) -> Distribution | None:
        return find_distribution(self.facts.distribution_ids)

    @property
    def installs_docker(self) -> bool:
        return bool(self.engine_programs)

    @property
    def starts_engine(self) -> bool:
        """Unlike apt, dnf starts nothing that it installs."""
        return self.grants_docker or self.engine in self.engine_programs

    @property
    def release_packages(self) -> tuple[str, ...]:
        """The packages that are installed before the release."""
        if self.lacks_venv:
            return ("ca-certificates", f"python3.{self.facts.python.minor}-venv")
        return ("ca-certificates",) if self.installs_ca_certificates else ()

    @property
    def proxy_packages(self) -> tuple[str, ...]:
        return self._list_packages(self.missing_proxies)

    @property
    def missing_programs(self) -> tuple[str, ...]:
        restic = ("restic",) if self.installs_restic else ()
        return tuple(dict.fromkeys((*self.missing_proxies, *self.engine_programs, *restic)))

    @property
    def packages(self) -> tuple[str, ...]:
        """Everything that the package manager installs, with the engine under its common name."""
        return (*self.release_packages, *self._list_packages(self.missing_programs))

    def _list_packages(self, programs: Sequence[str]) -> tuple[str, ...]:
        distribution = self.distribution
        return tuple(name for each in programs for name in distribution.list_packages(each)) if distribution else ()

    @property
    def has_changes(self) -> bool:
        restarts = {self.server, self.agent} - {None, "unchanged"}
        return any((restarts, self.missing_programs, self.lowers_port_limit, self.joins_edge))

    @property
    def agent_timeout_seconds(self) -> float:
        """Leave as much time again for the previous release to return, before a job is stopped or replaced."""
        if self.node is None or not self.node.job_count:
            return RESTART_TIMEOUT_SECONDS
        limits = Disconnect.model_validate(self.node.disconnect)
        return min(RESTART_TIMEOUT_SECONDS, (limits.fence_seconds if self.node.fenced_job else limits.lost_seconds) / 2)


@dataclass(frozen=True)
class SetupPlan:
    request: SetupRequest
    fleet: FleetFacts | None
    """None unless the server is running."""
    edge: EdgeSpec
    hosts: tuple[HostPlan, ...]
    settings: SettingsPlan
    stored: StoredFacts

    @property
    def has_changes(self) -> bool:
        return self.new_definitions is not None or any(host.has_changes for host in self.hosts)

    @property
    def new_definitions(self) -> dict[str, str] | None:
        if self.request.definitions == self.stored.definitions and self.head.server != "install":
            return None
        return self.request.definitions

    @property
    def added_nodes(self) -> list[HostPlan]:
        return [host for host in self.hosts if host.agent == "install"]

    @property
    def head(self) -> HostPlan:
        """The server's host."""
        return self.hosts[0]

    @property
    def is_fleet_unknown(self) -> bool:
        """True if there is a server that has to be repaired or restored before its nodes can be checked."""
        return self.fleet is None and (self.head.server != "install" or self.request.restore is not None)

    @property
    def server_data(self) -> str:
        return self.head.facts.server.data if self.head.facts.server else SERVER_DATA

    @property
    def unnamed_nodes(self) -> dict[str, FleetNode]:
        named = {host.facts.name for host in self.hosts if host.agent}
        return {name: node for name, node in self.fleet.nodes.items() if name not in named} if self.fleet else {}

    @property
    def agent_endpoint(self) -> Endpoint | None:
        """Where new agents connect. It is a loopback address only if the server has no other."""
        address = self.head.address
        endpoints = parse_endpoints(self.settings.after.get("agents", ()))
        if self.fleet and not self.settings.changes("agents"):
            endpoints = parse_endpoints(self.fleet.agent_listeners)
        best = min(endpoints, key=lambda each: (each.is_loopback, each.host != address), default=None)
        if best is None or best.host not in WILDCARDS:
            return best
        candidates = list_candidate_addresses(self.head.facts, self.request.network)
        address = candidates[0] if len(candidates) == 1 else address
        return Endpoint(address, best.port) if address else None


def make_plan(
    request: SetupRequest, hosts: Mapping[str, HostFacts], fleet: FleetFacts | None, stored: StoredFacts | None = None
) -> SetupPlan:
    """`hosts` is keyed by SSH target, with the server first. The plan has yet to pass the checks."""
    stored = stored or StoredFacts()
    first, head = next(iter(hosts.items()))
    if stored.database and head.name in stored.database.nodes and not (head.server or head.agent):
        # The lost machine's node stays until the user declares it lost.
        hosts = {**hosts, first: replace(head, name=unused_name(head.name, stored.database.nodes))}
    settings = plan_settings(
        head.server, _relocated_settings(request, head), request.members, _default_settings(request, head)
    )
    edge = EdgeSpec.model_validate((fleet and fleet.edge) or {"nodes": EDGE_LABEL})
    plan = SetupPlan(request, fleet, edge, (), settings, stored)
    plan = replace(
        plan, hosts=tuple(_plan_host(plan, target, hosts[target], is_head=target == first) for target in hosts)
    )
    return replace(plan, hosts=tuple(_with_agent_files(plan, host) for host in plan.hosts))


def _relocated_settings(request: SetupRequest, head: HostFacts) -> UserSettings | None:
    """In a restore, move the listeners from the lost machine's addresses to this one's."""
    if request.settings is None or request.restore is None:
        return request.settings

    def relocate(listener: str) -> str:
        endpoint = Endpoint.parse(listener)
        if endpoint.is_loopback or endpoint.host in (*WILDCARDS, *head.addresses):
            return listener
        return f"{_find_address(head, request.network)}:{endpoint.port}"

    values = dict(request.settings.values)
    for key in values.keys() & {"http", "agents"}:
        values[key] = list(dict.fromkeys(map(relocate, values[key])))
    return replace(request.settings, values=values)


def _default_settings(request: SetupRequest, head: HostFacts) -> dict[str, list[str]]:
    settings = {"http": [f"0.0.0.0:{API_PORT}"]}
    if address := _find_address(head, request.network):
        settings["agents"] = [f"{address}:{AGENT_PORT}"]
    if CERTIFICATE_NAME.fullmatch(request.public_name):
        settings["publicNames"] = [request.public_name]
    return settings


def _plan_host(plan: SetupPlan, target: str, facts: HostFacts, *, is_head: bool) -> HostPlan:
    request = plan.request
    fleet = plan.fleet
    edge = plan.edge
    settings = plan.settings
    extras = tuple(requirement for requirement, extra in request.wheel.extras if is_head and extra in settings.extras)
    release = _release_directory(request.wheel, facts, extras)
    node = fleet.nodes.get(facts.name) if fleet else None
    is_node = facts.agent is not None or facts.server is None  # an existing server never gains an agent
    engine = _choose_engine(facts)
    # A second engine could replace the one that the node's containers are running on.
    wants_docker = request.docker and is_node and not (node and engine == "Docker" and "podman" in facts.programs)
    grants_docker = wants_docker and not (facts.agent and (facts.agent.is_adopted or facts.agent.in_docker_group))
    server = _change(facts.server if facts.server and facts.server.database_bytes else None, facts, release)
    if server == "unchanged" and settings.files:
        server = "restart"
    has_joined = node if fleet else facts.agent and facts.agent.has_credential
    agent = _change(facts.agent if has_joined else None, facts, release)
    if agent == "unchanged" and grants_docker:
        agent = "restart"
    downloads = request.wheel_files is None and release not in facts.releases
    is_edge = target in request.edges
    in_edge = bool(fleet and fleet.edge and node and selectors.parse(edge.nodes).matches(node.labels))
    return HostPlan(
        target=target,
        facts=facts,
        node=node,
        address=_find_address(facts, request.network),
        release=release,
        server=server if is_head else None,
        agent=agent if is_node else None,
        lacks_venv=downloads and not facts.python.has_ensurepip,
        installs_ca_certificates=is_head and downloads and facts.lacks_ca_certificates,
        # An existing nginx may have the stream module built in, and its package could replace or restart it.
        missing_proxies=tuple(name for name in PROGRAMS if is_edge and name not in facts.programs),
        engine=engine,
        engine_programs=_list_engine_programs(facts, engine) if wants_docker else (),
        grants_docker=grants_docker,
        lowers_port_limit=is_edge and facts.first_unprivileged_port > min(edge.http_port, edge.https_port),
        joins_edge=is_edge and not in_edge,
        is_edge=is_edge or in_edge,
        extras=extras,
        installs_restic=is_head and _needs_restic(request, settings) and "restic" not in facts.programs,
    )


def _choose_engine(facts: HostFacts) -> Engine:
    distribution = find_distribution(facts.distribution_ids)
    if distribution and distribution.engine == "podman" and "dockerd" not in facts.programs:
        return "Podman"
    return "Docker"


def _list_engine_programs(facts: HostFacts, engine: Engine) -> tuple[str, ...]:
    """Return what `INSTALL_ENGINE` would install. Without a distribution's packages, only the engine is required."""
    distribution = find_distribution(facts.distribution_ids)
    needs: dict[str, set[str]] = {engine: {"podman" if engine == "Podman" else "dockerd"}}
    if distribution:
        needs |= {name: {name} for name in ("nft", "restic", "rsync") if distribution.list_packages(name)}
        if distribution.manager == "apt":
            needs[engine].add("docker")
    return tuple(name for name, programs in needs.items() if not programs.issubset(facts.programs))


def _needs_restic(request: SetupRequest, settings: SettingsPlan) -> bool:
    if request.restore and request.restore.file is None:
        return True
    return bool(settings.files) and "backup.to" in settings.after


def _with_agent_files(plan: SetupPlan, host: HostPlan) -> HostPlan:
    """An agent that has joined keeps its files, unless it follows a restored server or becomes an owner node."""
    if host.agent is None:
        return host
    request = plan.request
    agent = host.facts.agent
    server = str(plan.agent_endpoint)
    env = agent.env if agent else env_files.with_variables(env_files.ENV_HEADER, {"RM_AGENTS": server})
    files = {}

    options = ["--pool", request.pool, *request.agent_options] if request.pool else request.agent_options
    # A failed join is repeated with corrected options.
    if agent is None or (host.agent == "install" and env_files.ENV_HEADER in env and options):
        # The unit's default is the host name, which may change, while the credential is for one node.
        env = env_files.with_flags(env, "agent", ["--node", host.facts.name, "--address", str(host.address), *options])

    if request.restore and agent:
        if agent.servers != (server,):
            env = env_files.with_variables(env, {"RM_AGENTS": server})
            env = env_files.with_flags(
                env, "agent", env_files.without_flags(env_files.list_flags(env, "agent"), {"--server"})
            )
        if plan.fleet and agent.has_credential and not is_same_authority(agent.authority, plan.fleet.authority):
            files[f"{agent.data}/ca.pem"] = f"{plan.fleet.authority}\n"
        host = replace(host, is_redirected=agent.servers != (server,) or bool(files))

    group = plan.settings.owner_group if host.agent == "install" else request.members
    if group and not host.is_edge and not (agent and agent.owner_group == group):  # a proxy must not run as root
        files[OWNERS_DROP_IN] = OWNERS_UNIT
        env = env_files.with_variables(env, {env_files.OWNER_GROUP: group})
        host = replace(host, gains_owners=True)

    if agent is None or env != agent.env:
        files[str(env_file("agent"))] = env
    return replace(host, agent_files=files, agent="restart" if files and host.agent == "unchanged" else host.agent)


def parse_endpoints(addresses: Sequence[str]) -> list[Endpoint]:
    """Skip sockets, and whatever is malformed in a file that was edited by hand."""
    return [Endpoint.parse(address) for address in addresses if re.fullmatch(r"(?!unix:).+:\d+/?", str(address))]


def unused_name(wanted: str, taken: Collection[str]) -> str:
    base = re.sub(r"[^a-z0-9]+", "-", wanted.lower())[:50].strip("-") or "setup"
    if base not in taken:
        return base
    return next(name for number in count(2) if (name := f"{base}-{number}") not in taken)


def _release_directory(wheel: OwnWheel, facts: HostFacts, extras: Sequence[str]) -> str:
    """Another Python or other requirements make another release, so that none changes under a running process."""
    inputs = repr((wheel.digest, facts.python.executable, facts.python.minor, facts.requirements, *extras))
    return f"{RELEASES}/{wheel.version}-{hashlib.sha256(inputs.encode()).hexdigest()[:8]}"


def _change(service: Service | None, facts: HostFacts, release: str) -> Change:
    if service is None:
        return "install"
    if service.running is None:
        return "start"
    if service.running != release:
        return "upgrade"
    return "unchanged" if facts.linked == release else "restart"


def _find_address(facts: HostFacts, network: IPv4Network | None) -> str | None:
    if facts.agent is not None:
        return facts.agent.address
    candidates = list_candidate_addresses(facts, network)
    return candidates[0] if len(candidates) == 1 else None


def list_candidate_addresses(facts: HostFacts, network: IPv4Network | None) -> list[str]:
    if network is None:
        return list(filter(is_private, facts.addresses))
    return [address for address in facts.addresses if ip_address(address) in network]
