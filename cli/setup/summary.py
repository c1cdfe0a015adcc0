"""Describes a plan before the user confirms it."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Iterator
from pathlib import PurePath

from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import safe
from rmctl.cli.setup.checks import DISABLE_SERVER
from rmctl.cli.setup.fitness import advise_opening
from rmctl.cli.setup.lost_roles import describe_losses
from rmctl.cli.setup.plan import API_PORT, HostPlan, SetupPlan, parse_endpoints
from rmctl.cli.setup.settings import describe_difference
from rmctl.resources.installation import RELEASES, SETTINGS, is_public
from rmctl.resources.records.messages import abridged

MAX_NAMED = 10


def describe_plan(plan: SetupPlan) -> list[str]:
    rows = [(host.target, host.address or "-", "; ".join(_changes(plan, host))) for host in plan.hosts]
    notes = [*describe_configuration(plan), *_exposure_notes(plan), *_system_notes(plan)]
    notes += [*_node_notes(plan), *_fleet_notes(plan), *describe_losses(plan)]
    return [*table_lines([("HOST", "ADDRESS", "PLAN"), *rows]), *(["", *map(safe, notes)] if notes else [])]


def _changes(plan: SetupPlan, host: HostPlan) -> Iterator[str]:
    new = PurePath(host.release).name
    roles: dict[str, list[str]] = {}
    for role, change, service in (("server", host.server, host.facts.server), ("agent", host.agent, host.facts.agent)):
        if change == "upgrade" and service and service.running:
            roles.setdefault(f"upgrade {_release_name(host, service.running)} -> {new}", []).append(role)
        elif change:
            roles.setdefault(change if change == "unchanged" else f"{change} {new}", []).append(role)
    yield from (f"{', '.join(names)}: {text}" for text, names in roles.items())
    if host.distribution and host.packages:
        yield f"{host.distribution.manager}: {', '.join(host.packages)}"
    if host.stages and host.extras:
        yield f"pip: {', '.join(host.extras)}"
    if host.is_redirected:
        yield f"connect to {plan.agent_endpoint}"
    if host.gains_owners:
        yield "become an owner node"
    if host.joins_edge:
        yield "join the edge"
    if host.lowers_port_limit:
        yield f"let all users open ports from {min(plan.edge.http_port, plan.edge.https_port)}"


def _release_name(host: HostPlan, prefix: str) -> str:
    return PurePath(prefix).name if prefix.startswith(RELEASES) else host.facts.versions.get(prefix, prefix)


def describe_configuration(plan: SetupPlan) -> Iterator[str]:
    if plan.settings.files and (plan.request.settings or plan.head.facts.server):
        yield f"Settings, in {SETTINGS}:"
        yield from (f"  {line}" for line in describe_difference(plan.settings))
    if (new := plan.new_definitions) is not None:
        yield "Definitions:"
        old = {} if plan.head.server == "install" else plan.stored.definitions
        yield from (f"  - {name}" for name in old if name not in new)
        yield from (f"  {'~' if name in old else '+'} {name}" for name in new if old.get(name) != new[name])


def _exposure_notes(plan: SetupPlan) -> Iterator[str]:
    if plan.head.facts.server is None:
        if f"0.0.0.0:{API_PORT}" in plan.settings.after["http"]:
            server = plan.head.target
            yield f"The API will listen on all addresses of {server}, at port {API_PORT}, with TLS and tokens."
        yield f"Agents will connect to {plan.agent_endpoint}."
    nodes = [host for host in plan.hosts if host.agent]
    if public := _targets(host for host in nodes if is_public(host.address or "")):
        yield f"Jobs on {public} listen on a public address, where their ports bypass the edge."
    if granted := _targets(host for host in nodes if host.grants_docker):
        yield f"--docker gives process jobs root on {granted}, through the docker group."
    for engine in sorted({host.engine for host in nodes if host.grants_docker or host.installs_docker}):
        yield f"The ports that {engine} publishes bypass the host's firewall."
    lacking = (host for host in nodes if host.facts.agent and not host.facts.agent.in_docker_group)
    if plan.request.docker and (skipped := _targets(host for host in lacking if not host.grants_docker)):
        yield f"Not added to the docker group, because the agent was installed by hand or has Podman: {skipped}."


def _system_notes(plan: SetupPlan) -> Iterator[str]:
    if podman := _targets(host for host in plan.hosts if host.starts_engine and host.engine == "Podman"):
        yield f"On {podman}, the engine is Podman, which will run as root and listen at /run/docker.sock."
    if epel := _targets(host for host in plan.hosts if host.distribution and host.distribution.epel in host.packages):
        yield f"On {epel}, restic comes from the EPEL repository, which will be added if it is missing."
    for host in plan.hosts:
        if host.facts.has_firewalld and (ports := _list_new_ports(plan, host)):
            yield f"firewalld is running on {host.target}, and setup opens no port. There, {advise_opening(ports)}."


def _list_new_ports(plan: SetupPlan, host: HostPlan) -> list[int]:
    ports = {plan.edge.http_port, plan.edge.https_port} if host.joins_edge else set()
    if host.server == "install":
        listeners = parse_endpoints([*plan.settings.after.get("http", ()), *plan.settings.after.get("agents", ())])
        ports |= {listener.port for listener in listeners if not listener.is_loopback}
    return sorted(ports)


def _node_notes(plan: SetupPlan) -> Iterator[str]:
    request = plan.request
    added = _targets(plan.added_nodes)
    if not added and (request.pool or request.agent_options):
        yield "--pool and --agent-option have no effect, because this run adds no node."
    if added and request.pool:
        pools = plan.fleet.takes_own_machines if plan.fleet else ("default",)
        exists = request.pool in pools or plan.is_fleet_unknown
        yield f"{added} will join {'the' if exists else 'a new'} pool {request.pool}."
    if added and request.agent_options:
        yield f"Agent options for {added}: {shlex.join(request.agent_options)}"
    if owners := _targets(host for host in plan.hosts if host.gains_owners):
        yield f"On {owners}, the agent will run as root, to start each member's jobs under that member's account."
        yield f"Everyone in the group {plan.settings.owner_group} can log in and run jobs, and admins can act as them."
        yield "Owner nodes run no other process jobs. They get sbatch and the other Slurm commands in /usr/local/bin."
    if request.members and (edges := _targets(host for host in plan.hosts if host.is_edge)):
        yield f"Not made owner nodes, because they serve routes: {edges}."


def _fleet_notes(plan: SetupPlan) -> Iterator[str]:
    version = plan.request.wheel.version
    if source := plan.request.restore:
        if plan.head.server == "install":
            yield f"The server is restored from {source.file or source.name}, and starts paused. Jobs keep running."
            yield "Once it has read the backup, setup lists the roles and volumes of the nodes that you have not named."
        else:
            yield "An earlier run has restored this server, and its database stays as it is."
        yield "The old server is not answering, but may only be cut off. Two servers would run jobs twice:"
        yield f"destroy its machine, or run {DISABLE_SERVER} there before it can reach the nodes or a cloud."
    elif plan.head.server == "start":
        yield "The server is stopped. It is started first, and its nodes are checked then."
    if plan.head.server == "upgrade":
        yield "The upgrade is rehearsed on a copy of the database first. Jobs keep running."
        if plan.fleet and (pools := plan.fleet.pools_with_wheel):
            yield f"machine.install still names the old wheel in these pools: {abridged(pools, MAX_NAMED)}."
    nodes = {name: node.version for name, node in plan.unnamed_nodes.items() if node.version}
    if left := [f"{name} ({own})" for name, own in nodes.items() if own != version or plan.head.server == "upgrade"]:
        yield f"Not named, and left as they are: {abridged(left, MAX_NAMED)}."


def _targets(hosts: Iterable[HostPlan]) -> str:
    return ", ".join(host.target for host in hosts)
