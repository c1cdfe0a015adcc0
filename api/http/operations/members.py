"""Lists, explains and removes the servers that share the store, and checks their redundancy for `rmctl doctor`."""

from __future__ import annotations

import socket
from collections import defaultdict
from collections.abc import Sequence

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages
from rmctl.api.http.access import audit
from rmctl.api.http.envelope import printable
from rmctl.api.http.problems import conflict, not_found
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup
from rmctl.api.http.services import ServerInfo
from rmctl.resources.canonical_json import Document
from rmctl.resources.commands import command
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.resources.records.problem import ProblemCondition
from rmctl.store import nodes, server_problems
from rmctl.store.cluster import roster, servers, streams
from rmctl.store.cluster.roster import ClusterMember
from rmctl.store.db.transaction import Tx
from rmctl.store.maintenance import scheduled_backups


class MemberRoutes(RouteGroup):
    """The routes behind `rmctl get servers` and `rmctl delete server`."""

    def routes(self) -> list[Route]:
        return [
            Route(f"{ROOT}/server/members", self.list_members, methods=["GET"]),
            Route(f"{ROOT}/server/members/{{name}}", self.remove_member, methods=["DELETE"]),
        ]

    async def list_members(self, _request: Request) -> Response:
        store, own = self._services.store, self._services.server
        items = await self._threads.read(lambda tx: member_documents(tx, own, server_problems.list_all(tx, store)))
        return messages.json_response({"kind": "MemberList", "apiVersion": "rmctl/v1", "items": items})

    async def remove_member(self, request: Request) -> Response:
        name, caller = request.path_params["name"], messages.caller(request)
        await self._threads.write(lambda tx: _remove(tx, name, self._services.server, caller.name))
        return messages.json_response({"kind": "Status", "apiVersion": "v1", "status": "Success"})


def member_documents(tx: Tx, own: ServerInfo, problems: Sequence[ProblemCondition] = ()) -> list[Document]:
    """Return the servers sorted by name. `problems` are those of this server."""
    if not tx.server:
        standalone = ClusterMember("", socket.gethostname(), "", own.version, own.started_at, "".join(own.agents[-1:]))
        connected = sum(facts.connected for facts in nodes.all_facts(tx))
        return [_document(standalone, [standalone], tx.now, connected) | _problem_fields(problems)]
    counts, members = streams.count_by_server(tx), roster.list_all(tx)
    renewals = {server.id: server.renewed_at for server in servers.list_all(tx)}
    return [
        _document(member, members, renewals.get(member.id, member.ended_at), counts.get(member.id, 0))
        | _problem_fields(problems if member.id == tx.server else ())
        for member in sorted(members, key=lambda member: (member.name, member.address))
    ]


def _document(member: ClusterMember, members: Sequence[ClusterMember], renewed_at: float, connected: int) -> Document:
    is_running = member.state == "running"
    return {
        "name": member.name,
        "state": member.state,
        "nodes": connected,
        "address": member.address,
        "version": member.version,
        "startedAt": rfc3339(member.started_at),
        "renewedAt": rfc3339(renewed_at),
        "message": "is running" if is_running else roster.describe_absence(member, members),
        "next": [] if is_running else [f"start it again or, if it is gone for good, run `{_removal(member)}`"],
    }


def _problem_fields(problems: Sequence[ProblemCondition]) -> Document:
    if not problems:
        return {}
    return {
        "problems": [{"reason": problem.reason, "message": problem.message} for problem in problems],
        "message": "is running, but " + "; also, ".join(problem.message for problem in problems),
        "next": [command("doctor")],
    }


def _removal(member: ClusterMember) -> str:
    return command("delete server", member.name)


def _remove(tx: Tx, name: str, own: ServerInfo, by: str) -> None:
    ref = Ref("server", printable(name))
    absent = [member for member in roster.list_all(tx) if member.name == name and member.state != "running"]
    if not absent and any(document["name"] == name for document in member_documents(tx, own)):
        raise conflict(ref, "it is running", hint="stop it first, with `rmctl server stop` on its machine")
    if not absent:
        raise not_found(ref)
    for member in absent:
        roster.remove(tx, member)
    if not roster.is_configured(tx, roster.BACKUP):
        scheduled_backups.remove(tx)
    audit.record_server_action(tx, f"removed server {ref.name}", by=by)


def describe_redundancy(tx: Tx) -> Document:
    """Return what would go wrong if a running server failed, or which of them served a request."""
    running = roster.list_running(tx)
    if len(running) < 2:
        return {}
    connected = {facts.node for facts in nodes.all_facts(tx) if facts.connected}
    return {
        "dependentAgents": [node for node in roster.list_dependent(tx) if node in connected],
        "unreachableServers": [
            {"from": member.name, "to": peer.name, "address": peer.address, "why": member.unreachable[peer.id]}
            for member in running
            for peer in running
            if peer.id in member.unreachable
        ],
        "differingSettings": {
            setting: groups
            for setting in sorted({setting for member in running for setting in member.settings})
            if len(groups := _group_by_value(running, setting)) > 1
        },
    }


def list_clock_skews(tx: Tx) -> dict[str, int]:
    """Return how many seconds each running server with a wrong clock is ahead of the database."""
    return {member.name: member.clock_skew_seconds for member in roster.list_running(tx) if member.clock_skew_seconds}


def list_with_other_authority(tx: Tx, own_digest: str, stored_digest: str) -> list[str]:
    """Return the running servers that have not restarted since the CA was extended."""
    if not tx.server:
        return [] if own_digest == stored_digest else [socket.gethostname()]
    return sorted(member.name for member in roster.list_running(tx) if member.authority not in ("", stored_digest))


def _group_by_value(members: Sequence[ClusterMember], setting: str) -> list[Document]:
    names: dict[str | None, list[str]] = defaultdict(list)
    for member in sorted(members, key=lambda member: member.name):
        names[member.settings.get(setting)].append(member.name)
    return [{"servers": group, "isSet": digest is not None} for digest, group in names.items()]
