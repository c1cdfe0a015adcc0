"""Checks the URL of a store on PostgreSQL."""

from __future__ import annotations

from importlib.util import find_spec

SCHEMES = ("postgresql://", "postgres://")
STORE_HELP = "database on PostgreSQL, postgresql://USER@HOST/DATABASE"


def store_problem(url: str) -> str | None:
    """Quotes the URL only up to its scheme, since a password may follow."""
    if not url.startswith(SCHEMES):
        start = url.partition(":")[0].partition("=")[0]
        return f'expected postgresql://USER@HOST/DATABASE, got "{start}{"" if start == url else "…"}"'
    if find_spec("psycopg") is None:
        return "the driver for PostgreSQL is not installed; run `pip install '.[postgres]'` in a checkout of rmctl"
    return None
