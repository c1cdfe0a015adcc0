"""Says what a restored fleet lacks without the machines that are gone, as a pure function of the plan."""

from __future__ import annotations

import re
from collections.abc import Iterator

from rmctl.cli.setup.plan import HostPlan, SetupPlan, parse_endpoints
from rmctl.cli.setup.settings import parse_stored
from rmctl.placement import CONTAINER
from rmctl.placement.request import DRIVER_PREFIX
from rmctl.resources import selectors
from rmctl.resources.commands import Name, quoted
from rmctl.resources.installation import is_public
from rmctl.resources.kinds.cloud_traits import BUILT_IN
from rmctl.resources.names import Ref
from rmctl.resources.records.messages import abridged
from rmctl.store.capacity.offline_facts import StoredVolume

ENGINE_LABEL = DRIVER_PREFIX + CONTAINER
MAX_NAMED = 10


def describe_losses(plan: SetupPlan) -> Iterator[str]:
    """Empty until the backup has been read."""
    yield from _describe_absent_nodes(plan)
    if advice := _advise_on_instances(plan):
        yield advice


def _describe_absent_nodes(plan: SetupPlan) -> Iterator[str]:
    absent = _list_absent(plan)
    if not absent:
        return
    names = abridged([_with_roles(plan, name) for name in absent], MAX_NAMED)
    yield f"In the backup, but not named: {names}. Name each machine that still exists. Without them:"
    head = plan.head.target
    flags = list_missing_flags(plan)
    if "--edge" in flags:
        yield "  The fleet has no edge node, so every route is down."
    if "--docker" in flags:
        yield f"  {head} cannot take over their containers, because it has no engine."
    if flags:
        yield f"  To add what is missing, run {quoted('setup', head, *flags)} afterwards."
    if advice := _advise_on_traffic(plan):
        yield f"  {advice}"
    for volume in plan.stored.roles.volumes:
        if volume.node in absent:
            yield f"  {_describe_volume(volume)}"


def list_missing_flags(plan: SetupPlan) -> list[str]:
    """Return the arguments of `setup` that give the server's host the roles of the absent nodes."""
    absent = _list_absent(plan)
    flags = []
    if _list_absent_edges(plan) and not _list_remaining_edges(plan):
        flags += ["--edge", plan.head.target]
    has_engine = plan.request.docker or _has_engine(plan, plan.head.facts.name)
    if not has_engine and any(_has_engine(plan, name) for name in absent):
        flags.append("--docker")
    return flags


def _list_absent(plan: SetupPlan) -> list[str]:
    """A cloud instance is never named, because it follows the address that it was launched with."""
    named = {host.facts.name for host in plan.hosts if host.agent}
    nodes = plan.stored.roles.nodes.items()
    return [name for name, node in nodes if not (name in named or node.is_launched or node.is_connected)]


def _is_edge(plan: SetupPlan, name: str) -> bool:
    roles = plan.stored.roles
    return roles.edge is not None and selectors.parse(roles.edge["nodes"]).matches(roles.nodes[name].labels)


def _has_engine(plan: SetupPlan, name: str) -> bool:
    node = plan.stored.roles.nodes.get(name)
    return node is not None and ENGINE_LABEL in node.labels


def _list_absent_edges(plan: SetupPlan) -> list[str]:
    return [name for name in _list_absent(plan) if _is_edge(plan, name)]


def _list_remaining_edges(plan: SetupPlan) -> list[str]:
    absent = set(_list_absent(plan))
    stored = (name for name in plan.stored.roles.nodes if name not in absent and _is_edge(plan, name))
    return list(dict.fromkeys((*stored, *(host.facts.name for host in plan.hosts if host.is_edge))))


def _with_roles(plan: SetupPlan, name: str) -> str:
    roles = []
    if _is_edge(plan, name):
        roles.append("edge")
    if _has_engine(plan, name):
        roles.append("container engine")
    return f"{name} ({', '.join(roles)})" if roles else name


def _advise_on_traffic(plan: SetupPlan) -> str | None:
    roles = plan.stored.roles
    lost = _list_absent_edges(plan)
    if not (lost and roles.edge and roles.entrances):
        return None
    if name := roles.edge.get("address"):
        address = Ref("address", name)
        return f"DNS can stay as it is, once an edge node holds {address}; check that with {quoted('why', address)}."
    hosts = {host.facts.name: host for host in plan.hosts}
    remaining = _list_remaining_edges(plan) or [plan.head.facts.name]
    new = abridged([_with_address(hosts[name]) if name in hosts else name for name in remaining], MAX_NAMED)
    entrances = abridged(roles.entrances, MAX_NAMED)
    return f"Change DNS, so that the clients of {entrances} reach {new} instead of {abridged(lost, MAX_NAMED)}."


def _advise_on_instances(plan: SetupPlan) -> str | None:
    """Only the settings tell whether there may be instances, since they may have been launched after the backup."""
    request = plan.request
    if request.restore is None or request.restore.unpacked is None:
        return None
    former = parse_stored(request.restore.unpacked.settings) or (request.settings.values if request.settings else {})
    if former.keys().isdisjoint((*BUILT_IN, "providers")):
        return None
    endpoints = parse_endpoints([former.get("agentAddress", ""), *former.get("agents", ())])
    if not endpoints or endpoints[0].host in plan.head.facts.addresses:
        return None
    remedy = f"point {endpoints[0].host} at {plan.head.facts.name}"
    return f"Cloud instances keep connecting to {endpoints[0]}. Before you resume, {remedy}."


def _with_address(host: HostPlan) -> str:
    """Behind NAT, a host does not know its public address."""
    public = ", ".join(filter(is_public, host.facts.addresses))
    return f"{host.facts.name} ({public})" if public else host.facts.name


def _describe_volume(volume: StoredVolume) -> str:
    ref = Ref("volume", volume.name, volume.project)
    project = "" if volume.project == "default" else f" in project {volume.project}"
    subject = f"volume/{Name(ref)}{project} was on {volume.node}"
    reset = quoted("volume reset", Name(ref))
    if not volume.is_persistent:
        return f"{subject}, and will start empty."
    if volume.backup_to is None:
        return f"{subject}, and has no backups. After resuming, start it empty with {reset}."
    place = volume.backup_to
    if place.startswith("/"):
        place += f", as mounted on {volume.node}"
    if (backup := volume.last_backup) is None:
        history = quoted("volume history", Name(ref))
        return f"{subject}, and has no recorded backup in {place}. After resuming, look for a later one with {history}."
    remedy = f"run {quoted('volume restore', Name(ref))}"
    if backup.get("kind") == "dump":
        remedy = f"run {reset}, and load the dump; see docs/volumes.md#export-and-import"
    taken = re.sub(r"\.\d+", "", backup["at"])
    return f"{subject}. Its last recorded backup is from {taken}, in {place}. After resuming, {remedy}."
