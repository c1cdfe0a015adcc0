"""Decides what to do on each host, as a pure function of the request and the facts."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network, ip_address
from typing import Literal, NamedTuple

from rmctl.cli.setup.host.facts import HostFacts, Service
from rmctl.cli.setup.host.server_api import FleetFacts, FleetNode
from rmctl.cli.setup.wheels import OwnWheel
from rmctl.resources import selectors
from rmctl.resources.installation import RELEASES, SERVER_DATA, is_private
from rmctl.resources.kinds.edge import EdgeSpec
from rmctl.resources.kinds.pool import Disconnect
from rmctl.resources.records.proxies import PROGRAMS

API_PORT, AGENT_PORT = 7443, 7444
WILDCARDS = ("0.0.0.0", "::")  # noqa: S104
EDGE_LABEL = "edge=yes"
RESTART_TIMEOUT_SECONDS = 20.0

Change = Literal["install", "start", "restart", "upgrade", "unchanged"]
"""An agent is installed until its node exists, and a server until it has a database."""


class Endpoint(NamedTuple):
    host: str
    port: int

    @classmethod
    def parse(cls, listener: str) -> Endpoint:
        host, _, port = listener.rpartition("://")[2].rpartition(":")
        return cls(host.strip("[]"), int(port))

    @property
    def is_loopback(self) -> bool:
        return self.host in ("localhost", "::1") or self.host.startswith("127.")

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
    venv_packages: tuple[str, ...]
    proxy_packages: tuple[str, ...]
    installs_docker: bool
    grants_docker: bool
    lowers_port_limit: bool
    joins_edge: bool

    @property
    def stages(self) -> bool:
        return self.release not in self.facts.releases

    @property
    def has_changes(self) -> bool:
        restarts = {self.server, self.agent} - {None, "unchanged"}
        return any((restarts, self.proxy_packages, self.installs_docker, self.lowers_port_limit, self.joins_edge))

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

    @property
    def head(self) -> HostPlan:
        """The server's host."""
        return self.hosts[0]

    @property
    def is_fleet_unknown(self) -> bool:
        """True if there is a server that cannot be queried, which the checks refuse."""
        return self.fleet is None and self.head.server != "install"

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
        address, configured = self.head.address, self.fleet or self.head.facts.server
        if configured is None:
            return Endpoint(address, AGENT_PORT) if address else None
        endpoints = [Endpoint.parse(each) for each in configured.agent_listeners if not each.startswith("unix:")]
        best = min(endpoints, key=lambda each: (each.is_loopback, each.host != address), default=None)
        if best is None or best.host not in WILDCARDS:
            return best
        candidates = list_candidate_addresses(self.head.facts, self.request.network)
        address = candidates[0] if len(candidates) == 1 else address
        return Endpoint(address, best.port) if address else None


def make_plan(request: SetupRequest, hosts: Mapping[str, HostFacts], fleet: FleetFacts | None) -> SetupPlan:
    """`hosts` is keyed by SSH target, with the server first. The plan has yet to pass the checks."""
    edge, head = EdgeSpec.model_validate((fleet and fleet.edge) or {"nodes": EDGE_LABEL}), next(iter(hosts))
    plans = (_plan_host(request, fleet, edge, target, facts, is_head=target == head) for target, facts in hosts.items())
    return SetupPlan(request, fleet, edge, tuple(plans))


def _plan_host(
    request: SetupRequest, fleet: FleetFacts | None, edge: EdgeSpec, target: str, facts: HostFacts, *, is_head: bool
) -> HostPlan:
    release = _release_directory(request.wheel, facts)
    node = fleet.nodes.get(facts.name) if fleet else None
    is_node = facts.agent is not None or facts.server is None  # an existing server never gains an agent
    # A second engine could replace the one that the node's containers are running on.
    wants_docker = request.docker and is_node and not (node and "podman" in facts.programs)
    grants_docker = wants_docker and not (facts.agent and (facts.agent.is_adopted or facts.agent.in_docker_group))
    docker_programs = {"dockerd", "docker", "restic", "rsync"} if "apt-get" in facts.programs else {"dockerd"}
    server = _change(facts.server if facts.server and facts.server.database_bytes else None, facts, release)
    agent = _change(facts.agent if node else None, facts, release)
    if agent == "unchanged" and grants_docker:
        agent = "restart"
    needs_pip = request.wheel_files is None and release not in facts.releases and not facts.python.has_ensurepip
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
        venv_packages=("ca-certificates", f"python3.{facts.python.minor}-venv") if needs_pip else (),
        proxy_packages=_missing_proxy_packages(facts) if is_edge else (),
        installs_docker=wants_docker and not docker_programs.issubset(facts.programs),
        grants_docker=grants_docker,
        lowers_port_limit=is_edge and facts.first_unprivileged_port > min(edge.http_port, edge.https_port),
        joins_edge=is_edge and not in_edge,
    )


def _release_directory(wheel: OwnWheel, facts: HostFacts) -> str:
    """Another Python or other requirements make another release, so that none changes under a running process."""
    inputs = repr((wheel.digest, facts.python.executable, facts.python.minor, facts.requirements))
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


def _missing_proxy_packages(facts: HostFacts) -> tuple[str, ...]:
    """An existing nginx may have the stream module built in, and apt could replace or restart it."""
    missing = (program for name, program in PROGRAMS.items() if name not in facts.programs)
    return tuple(package for program in missing for package in program.packages.split())
