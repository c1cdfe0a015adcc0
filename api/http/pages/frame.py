"""The store-dependent parts of the page layout: the navigation bar and the banners below it."""

from __future__ import annotations

from typing import Any

from rmctl.api.http.notices import pause_notice
from rmctl.api.http.pages.parts.calendar import has_calendar
from rmctl.api.http.pages.render import NAVIGATION
from rmctl.api.http.services import Caller
from rmctl.controllers.fleet.status_index import StatusSnapshot
from rmctl.store import server_problems, workflow_runs
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store


def read_frame(tx: Tx, lines: StatusSnapshot, caller: Caller) -> dict[str, Any]:
    """Return the context variables for the `layout` template."""
    pools = lines.of("pool")
    return {
        "now": tx.now,
        "pause": pause_notice(tx),
        "places": _list_places(tx, lines, caller),
        "held_pools": sorted((pool.name, pool.held) for pool in pools if pool.held),
    }


def _list_places(tx: Tx, lines: StatusSnapshot, caller: Caller) -> list[tuple[str, str]]:
    """Return the navigation entries whose pages have something to show."""
    has_content = {
        "bundles": lines.of("bundle"),
        "jobs": lines.of("job"),
        "reservations": has_calendar(lines, caller),
        "routes": lines.of("route"),
        "volumes": lines.of("volume"),
        "fleet": lines.of("pool") or lines.of("node"),
        "moves": lines.of("migration") or lines.of("drain") or lines.of("interruption"),
        "runs": workflow_runs.any_exist(tx, lines.limited_to),
        "cost": any(pool.elastic for pool in lines.of("pool")),
    }
    return [(name, title) for name, title in NAVIGATION if has_content.get(name, True)]


def read_server_notices(tx: Tx, store: Store) -> tuple[str, ...]:
    """Return a sentence for each of the server's own problems. They change without a new revision."""
    return tuple(f"{each.message[0].upper()}{each.message[1:]}." for each in server_problems.list_all(tx, store))
