"""`setup --remove`: drains a node, deletes it, and uninstalls it. A repeated run continues where the last one ended."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack

import typer

from rmctl.api.pinned_authority import is_same_authority
from rmctl.cli.client import paths
from rmctl.cli.client.fetching import exists, fetch, fetch_all
from rmctl.cli.client.kinds import NODE
from rmctl.cli.client.session import Session
from rmctl.cli.client.targets import Target
from rmctl.cli.client.waiting import await_goal, parse_goal
from rmctl.cli.commands.config import fetch_authority
from rmctl.cli.commands.drain import drain
from rmctl.cli.output.terminal import out, out_lines, safe
from rmctl.cli.setup.checks import MAX_NAMED, SetupRefused
from rmctl.cli.setup.host import facts, uninstall
from rmctl.cli.setup.survey import connect
from rmctl.cli.views.previews import refuse_incomplete
from rmctl.cli.views.wire import Document, metadata, status
from rmctl.resources.commands import quoted
from rmctl.resources.records.messages import abridged

DELETION_TIMEOUT_SECONDS = 600


def remove_node(context: typer.Context, target: str, confirm: Callable[[], bool]) -> None:
    session: Session = context.obj
    authority = fetch_authority(session).strip()
    with ExitStack() as cleanup:
        connections, problems = connect([target], cleanup)
        if problems:
            raise SetupRefused(problems, hint="if the machine is gone, see docs/nodes.md#change-or-remove-a-node")
        connection = connections[target]
        host = connection.call(facts.read_facts)
        ref = Target(NODE, host.name)
        node = fetch(session, ref) if exists(session, ref) else None
        _refuse(target, list_host_problems(host, node, authority))
        jobs = _preview_drain(session, host.name) if node else []
        if node:
            _refuse(target, list_obstacles(session, node, jobs))
        data = host.agent.data if host.agent else facts.AGENT_DATA
        out_lines(map(safe, _describe_removal(session, target, node, jobs, data)))
        if not confirm():
            return
        if node:
            if not metadata(node).get("deletionTimestamp"):
                drain(context, [host.name], reason="being removed")
                # The server's own check comes before the agent is stopped: a volume may have arrived since the plan.
                session.client.send("DELETE", paths.item(ref, session.project), query={"dryRun": "All"})
            connection.call(uninstall.retire_agent, data)
            session.client.send("DELETE", paths.item(ref, session.project))
            await_goal(session, [ref], parse_goal("delete"), DELETION_TIMEOUT_SECONDS)
            out(safe(f"{ref} deleted"))
        connection.call(uninstall.uninstall, data)
        out(safe(f"{target} uninstalled"))


def _refuse(target: str, problems: Iterator[str]) -> None:
    if lines := [f"{target}: {problem}" for problem in problems]:
        raise SetupRefused(lines)


def list_host_problems(host: facts.HostFacts, node: Document | None, authority: str) -> Iterator[str]:
    agent = host.agent
    ref = f"node/{host.name}"
    if host.server:
        yield "it has a server; to uninstall that, see docs/install.md#uninstall"
    elif agent and agent.authority and not is_same_authority(agent.authority, authority):
        yield "its agent belongs to another fleet; select that fleet with --context"
    elif node is None:
        if agent and agent.running and agent.has_jobs:
            yield f"the server has no {ref}, but jobs may be running there; rejoin it (see docs/nodes.md#add-a-machine)"
    elif status(node).get("machine"):
        yield f"{ref} is a cloud instance; {quoted('drain', host.name)} terminates it"
    elif status(node).get("machineId") != host.machine_id:
        yield f"{ref} is another machine; check the host's name"
    elif agent is None:
        yield f"its agent does not run under systemd; drain {ref}, stop the agent, and run {quoted('delete', ref)}"
    elif status(node).get("phase") != "running" and agent.has_jobs and not agent.is_disabled:
        yield f"{ref} is not connected, so the server cannot tell which jobs are running there; start its agent first"


def _preview_drain(session: Session, name: str) -> list[Document]:
    preview = session.client.send("POST", paths.DRAIN, {"nodes": [name]}, query={"dryRun": "All"})
    refuse_incomplete(preview)
    return list(preview["jobs"])


def list_obstacles(session: Session, node: Document, jobs: list[Document]) -> Iterator[str]:
    name = metadata(node)["name"]
    if session.client.get(paths.HOLD)["held"]:  # after a restore, the node may have jobs that the server does not know
        yield f"the server is paused, so no job can move; run {quoted('resume server')} when it is ready"
    data = session.client.get(f"{paths.ROOT}/diagnosis", {"node": name}).get("onlyCopies")
    if data is None:
        yield "the server is older than this client; upgrade it with `rmctl setup` first"
    elif data:
        remedy = quoted("drain", name, "--move-volumes")
        yield f"the node holds {abridged(data, MAX_NAMED)}; move the data with {remedy}, or delete it"
    for job in jobs:
        if not job["fits"] or job.get("obstacle"):
            yield f"job/{job['job']} cannot move: {job['reason']}; see docs/maintenance.md#blocked-drains"
    if _list_edge_nodes(session) == [name] and session.client.get(f"{paths.ROOT}/routes", {"limit": "1"})["items"]:
        yield "it is the only edge node, so every route would go down; add another with --edge, or delete the edge"


def _list_edge_nodes(session: Session) -> list[str]:
    edges = fetch_all(session, session.kind("edge"), {}).items
    nodes = (
        node for edge in edges for node in fetch_all(session, NODE, {"labelSelector": edge["spec"]["nodes"]}).items
    )
    return [metadata(node)["name"] for node in nodes]


def _describe_removal(
    session: Session, target: str, node: Document | None, jobs: list[Document], data: str
) -> Iterator[str]:
    if node is None:
        yield f"{target}: uninstall rmctl; the server has no node for it"
    else:
        name = metadata(node)["name"]
        yield f"{target}: drain and delete node/{name}, and uninstall rmctl"
        for job in jobs:
            outcome = f"moves to {job['target']}" if job["target"] else job["reason"]
            yield "; ".join(filter(None, (f"  job/{job['job']} {outcome}", job.get("warning"))))
        if name in _list_edge_nodes(session):
            yield "It is an edge node, and will stop serving routes. Take its address out of DNS first."
    yield f"These stay: {data}, the user rmctl-agent and its home, containers' images and volumes, and apt's packages."
