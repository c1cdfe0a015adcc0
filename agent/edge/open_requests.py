"""Finds the requests that are still waiting for a response, of which HAProxy's log says nothing yet."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from rmctl.agent.edge.sessions import list_instances, list_sessions, mark_abandoned
from rmctl.agent.shim.files import read_json
from rmctl.resources.records.proxies import LOGGED_ROUTES
from rmctl.resources.records.responses import PROMPT_SECONDS


class OpenRequests(NamedTuple):
    waiting: Mapping[tuple[str, str, str], int] = {}
    """By route UID, lineup and instance."""
    instances: frozenset[str] = frozenset()
    listed_at: float = 0.0
    """When the proxy was given these instances, in Unix seconds. It may have loaded them later."""


def read_load_time(directory: Path) -> float:
    """Return when the proxy was last given its routes' instances, in Unix seconds, or 0 if it has none."""
    try:
        return (directory / LOGGED_ROUTES).stat().st_mtime
    except OSError:
        return 0.0


def inspect_open_requests(directory: Path) -> OpenRequests | None:
    """Count the overdue requests, and mark those whose client has left. Returns None if the proxy does not respond."""
    if not (listed_at := read_load_time(directory)):
        return None
    routes = read_json(directory / LOGGED_ROUTES) or {}
    sessions, loaded = list_sessions(directory), list_instances(directory)
    if sessions is None or loaded is None:
        return None
    overdue = [each for each in sessions if not each.has_response and each.age_seconds >= PROMPT_SECONDS]
    mark_abandoned(directory, overdue)
    waiting: Counter[tuple[str, str, str]] = Counter()
    for session in overdue:
        match session.server.split(":"):
            case [_, lineup, instance] if session.backend in routes:
                waiting[routes[session.backend]["uid"], lineup, instance] += 1
            case _:
                pass
    listed = (tag for route in routes.values() for tag in route["instances"])
    return OpenRequests(waiting, frozenset(tag for tag in listed if tag in loaded), listed_at)
