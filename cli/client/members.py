"""Recognizes and fetches the servers that share a database, which are named like resources without being any."""

from __future__ import annotations

from collections.abc import Sequence

from rmctl.cli.client import paths
from rmctl.cli.client.fetching import has_bundle, has_custom_servers
from rmctl.cli.client.kinds import SERVERS
from rmctl.cli.client.session import Session
from rmctl.cli.errors import ApiStatusError
from rmctl.cli.output.terminal import safe
from rmctl.cli.views.summary import Summary
from rmctl.cli.views.wire import Document


def named_servers(session: Session, words: Sequence[str], *, bundles: bool = True) -> list[str]:
    """Return the names in `server NAME…` or `server/NAME…`, unless a custom kind or a bundle has that name.

    `bundles` says whether a bare name can mean a bundle in this command.
    """
    if not words:
        return []
    kind, slash, _ = words[0].partition("/")
    names = [word.removeprefix(f"{kind}/") for word in words] if slash else list(words[1:])
    if kind not in SERVERS or not names or any("/" in name for name in names) or has_custom_servers(session):
        return []
    return [] if (slash or bundles) and has_bundle(session, kind) else names


def fetch_members(session: Session, names: Sequence[str] = ()) -> list[Document]:
    """Return the named servers, or all of them. Raises ApiStatusError if a name is unknown."""
    members = [member for member in session.client.get(paths.MEMBERS)["items"] if not names or member["name"] in names]
    if missing := sorted(set(names) - {member["name"] for member in members}):
        raise ApiStatusError(404, "NotFound", f'server "{safe(missing[0])}" not found', hint="rmctl get servers")
    return members


def server_problems(session: Session) -> list[Summary]:
    """Return a row for each server that is lost or has a problem, if the caller may see the fleet."""
    members = [] if session.client.is_limited else fetch_members(session)
    rows = []
    for member in members:
        if member["state"] == "lost":
            rows.append(_summary(member, "Lost", member["message"]))
        elif problems := member.get("problems"):
            rows.append(_summary(member, problems[0]["reason"], member["message"]))
    return rows


def _summary(member: Document, reason: str, message: str) -> Summary:
    document = {
        "apiVersion": "rmctl/v1",
        "kind": "server",
        "metadata": {"name": member["name"], "creationTimestamp": member["startedAt"]},
        "status": {"conditions": [{"type": "Ready", "status": "False", "reason": reason, "message": message}]},
    }
    return Summary(document, "False", reason, detail=message)
