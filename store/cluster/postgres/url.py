"""The URL of a database on PostgreSQL, as connection parameters and as text for people."""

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
"""Unless the URL says otherwise: a database that does not answer is noticed within seconds."""


def parameters_of(url: str) -> dict[str, Any]:
    """Raises Refused, without the URL: it may have a password."""
    user, _, _ = url.partition("://")[2].partition("?")[0].rpartition("@")
    if not set(user) & {"@", "/"}:  # else a part of the password would be taken for the host, and printed
        with suppress(psycopg.ProgrammingError):
            return {**DEFAULTS, **conninfo_to_dict(url)}
    raise Refused(
        "the URL of the store cannot be read: expected postgresql://USER@HOST:PORT/DATABASE; "
        "in a password write @ as %40, / as %2F and % as %25, or put it in ~/.pgpass"
    )


def describe(url: str) -> str:
    """The URL without user, password and options."""
    given = parameters_of(url)
    hosts, name = hosts_of(given), given.get("dbname", "")
    return f"postgresql:///{name}?host={hosts}" if hosts.startswith("/") else f"postgresql://{hosts}/{name}"


def hosts_of(parameters: Mapping[str, Any]) -> str:
    """`HOST:PORT,HOST:PORT`. A single port applies to every host."""
    hosts, ports = (str(parameters.get(part) or "").split(",") for part in ("host", "port"))
    pairs = zip(hosts, ports * len(hosts), strict=False)
    return ",".join(f"{host}:{port}" if port else host for host, port in pairs)
