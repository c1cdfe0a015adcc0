"""Validates a PostgreSQL store URL."""

from __future__ import annotations

from importlib.util import find_spec

from rmctl.resources.extras import install_hint

SCHEMES = ("postgresql://", "postgres://")
STORE_HELP = "PostgreSQL database (postgresql://USER@HOST/DATABASE)"


def store_problem(url: str) -> str | None:
    """Return the problem with a store URL, if any. The message quotes only the scheme, to avoid leaking a password."""
    if not url.startswith(SCHEMES):
        start = url.partition(":")[0].partition("=")[0]
        return f'expected postgresql://USER@HOST/DATABASE, got "{start}{"" if start == url else "…"}"'
    if find_spec("psycopg") is None:
        return f"the PostgreSQL driver is not installed; {install_hint('postgres')}"
    return None
