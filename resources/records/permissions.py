"""The permissions that a container may need, and that an agent grants with `--allow`."""

from __future__ import annotations

import json
from collections.abc import Iterable

from rmctl.resources.records.container_options import ALL, CAPABILITIES, DEFAULT_CAPABILITIES, check_capability

HOST_NETWORK = "host"
PRIVILEGES = (CAPABILITIES - DEFAULT_CAPABILITIES) | {ALL}
EDGE = "edge"
"""Lets an agent with `--containers-only` run the edge's proxies."""
PERMISSIONS = PRIVILEGES | {HOST_NETWORK, EDGE}


def check_permission(name: str) -> str:
    """Return the canonical spelling of a value of `--allow`. Raises ValueError."""
    try:
        return name.lower() if name.lower() in (HOST_NETWORK, EDGE) else check_capability(name)
    except ValueError:
        quoted = json.dumps(name, ensure_ascii=False)
        raise ValueError(f"expected a Linux capability such as NET_ADMIN, ALL, host or edge; got {quoted}") from None


def required_permissions(cap_add: Iterable[str], network: str | None) -> tuple[str, ...]:
    """Return the permissions that a container with these options needs."""
    capabilities = (name for name in cap_add if name not in DEFAULT_CAPABILITIES)
    return (*capabilities, *([HOST_NETWORK] if network == "host" else []))


def granted_permissions(allowed: Iterable[str], *, runs_processes: bool) -> frozenset[str]:
    """Return the permissions of a node whose agent has these `--allow` values. Unknown values are ignored.

    A node that runs process jobs has no reason to withhold its network, because processes use it anyway.
    """
    granted = PERMISSIONS.intersection(allowed)
    return granted | (PRIVILEGES if ALL in granted else frozenset()) | ({HOST_NETWORK} if runs_processes else set())
