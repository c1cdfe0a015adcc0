"""Parses a PostgreSQL URL into connection parameters, and formats it for display."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import psycopg
from psycopg.conninfo import conninfo_to_dict

from rmctl.store.errors import Refused

DEFAULTS = {
    "application_name": "rmctl",
    "connect_timeout": "5",
    "keepalives_idle": "5",
    "keepalives_interval": "2",
    "keepalives_count": "3",
    "tcp_user_timeout": "15000",
    "target_session_attrs": "read-write",
}
"""Defaults that detect an unresponsive database within seconds. The URL can override them."""


def parameters_of(url: str) -> dict[str, Any]:
    """Parse the URL. Raises Refused with a message that omits the URL, since it may contain a password."""
    user, _, _ = url.partition("://")[2].partition("?")[0].rpartition("@")
    if not set(user) & {"@", "/"}:  # otherwise part of the password would be parsed as the host and printed
        with suppress(psycopg.ProgrammingError):
            return {**DEFAULTS, **conninfo_to_dict(url)}
    raise Refused(
        "invalid store URL: expected postgresql://USER@HOST:PORT/DATABASE; "
        "in a password, encode @ as %40, / as %2F and % as %25, or put it in ~/.pgpass"
    )


def describe(url: str) -> str:
    """Return the URL without its user, password and options."""
    parameters = parameters_of(url)
    hosts, name = hosts_of(parameters), parameters.get("dbname", "")
    return f"postgresql:///{name}?host={hosts}" if hosts.startswith("/") else f"postgresql://{hosts}/{name}"


def hosts_of(parameters: Mapping[str, Any]) -> str:
    """Format the hosts as `HOST:PORT,HOST:PORT`. A single port applies to every host."""
    hosts, ports = (str(parameters.get(part) or "").split(",") for part in ("host", "port"))
    pairs = zip(hosts, ports * len(hosts), strict=False)
    return ",".join(f"{host}:{port}" if port else host for host, port in pairs)
