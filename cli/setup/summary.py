"""Describes a plan before the user confirms it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import PurePath

from rmctl.cli.output.tables import table_lines
from rmctl.cli.output.terminal import safe
from rmctl.cli.setup.plan import API_PORT, HostPlan, SetupPlan
from rmctl.resources.installation import RELEASES, is_public
from rmctl.resources.records.messages import abridged

MAX_NAMED = 10


def describe_plan(plan: SetupPlan) -> list[str]:
    rows = [(host.target, host.address or "-", "; ".join(_changes(plan, host))) for host in plan.hosts]
    notes = [*_exposure_notes(plan), *_fleet_notes(plan)]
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
    docker = ("Docker", "restic", "rsync") if host.installs_docker else ()
    if packages := (*host.venv_packages, *host.proxy_packages, *docker):
        yield f"apt: {', '.join(packages)}"
    if host.joins_edge:
        yield "join the edge"
    if host.lowers_port_limit:
        yield f"let all users open ports from {min(plan.edge.http_port, plan.edge.https_port)}"


def _release_name(host: HostPlan, prefix: str) -> str:
    return PurePath(prefix).name if prefix.startswith(RELEASES) else host.facts.versions.get(prefix, prefix)


def _exposure_notes(plan: SetupPlan) -> Iterator[str]:
    if plan.head.facts.server is None:
        yield f"The API will listen on all addresses of {plan.head.target}, at port {API_PORT}, with TLS and tokens."
        yield f"Agents will connect to {plan.agent_endpoint}."
    nodes = [host for host in plan.hosts if host.agent]
    if public := _targets(host for host in nodes if is_public(host.address or "")):
        yield f"Jobs on {public} listen on a public address, where their ports bypass the edge."
    if granted := _targets(host for host in nodes if host.grants_docker):
        yield f"--docker gives process jobs root on {granted}, through the docker group."
    if any(host.grants_docker or host.installs_docker for host in nodes):
        yield "The ports that Docker publishes bypass the host's firewall."
    lacking = (host for host in nodes if host.facts.agent and not host.facts.agent.in_docker_group)
    if plan.request.docker and (skipped := _targets(host for host in lacking if not host.grants_docker)):
        yield f"Not added to the docker group, because the agent was installed by hand or has Podman: {skipped}."


def _fleet_notes(plan: SetupPlan) -> Iterator[str]:
    version = plan.request.wheel.version
    if plan.head.server == "upgrade":
        yield "The upgrade is rehearsed on a copy of the database first. Jobs keep running."
        if plan.fleet and (pools := plan.fleet.pools_with_wheel):
            yield f"machine.install still names the old wheel in these pools: {abridged(pools, MAX_NAMED)}."
    nodes = {name: node.version for name, node in plan.unnamed_nodes.items() if node.version}
    if left := [f"{name} ({own})" for name, own in nodes.items() if own != version or plan.head.server == "upgrade"]:
        yield f"Not named, and left as they are: {abridged(left, MAX_NAMED)}."


def _targets(hosts: Iterable[HostPlan]) -> str:
    return ", ".join(host.target for host in hosts)
