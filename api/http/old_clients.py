"""What the server does differently for an rmctl client of an earlier release, which it recognizes by User-Agent."""

from __future__ import annotations

from collections.abc import Callable

from starlette.datastructures import Headers

from rmctl.resources import registry
from rmctl.resources.names import BUILT_IN_KINDS, BUILT_IN_PREFIX, STORED_NAMES_HEADER
from rmctl.resources.version import is_older

USER_AGENT_PREFIX = "rmctl/"


def client_version(headers: Headers) -> str:
    """Return the version of an rmctl client, or an empty string for any other program."""
    user_agent = headers.get("user-agent", "")
    return user_agent.removeprefix(USER_AGENT_PREFIX) if user_agent.startswith(USER_AGENT_PREFIX) else ""


def newer_kinds(headers: Headers) -> frozenset[str]:
    """Return the built-in kinds that a client cannot tell from custom ones, although it sends stored names."""
    version = client_version(headers)
    if not version or STORED_NAMES_HEADER not in headers:
        return frozenset()
    return frozenset(kind.name for kind in BUILT_IN_KINDS if is_older(version, kind.since))


def kind_resolver(headers: Headers) -> Callable[[str], str]:
    """Return the function that converts a kind's name or plural in this request to its stored form."""
    if STORED_NAMES_HEADER not in headers:
        return registry.resolve
    newer = newer_kinds(headers)

    def resolve(name: str) -> str:
        kind = registry.find_kind(name.removeprefix(BUILT_IN_PREFIX))
        return registry.resolve(name) if kind is not None and kind.name in newer else name

    return resolve
