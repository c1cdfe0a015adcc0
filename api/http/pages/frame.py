"""The store-dependent parts of the page layout: the navigation bar and the banners below it."""

from __future__ import annotations

from typing import Any

from rmctl.api.http.notices import pause_notice
from rmctl.controllers.fleet.status_index import StatusSnapshot
from rmctl.store import server_problems
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store


def read_frame(tx: Tx, lines: StatusSnapshot) -> dict[str, Any]:
    """Return the context variables for the `layout` template."""
    pools = lines.of("pool")
    return {
        "now": tx.now,
        "pause": pause_notice(tx),
        "has_cost": any(pool.elastic for pool in pools),
        "held_pools": sorted((pool.name, pool.held) for pool in pools if pool.held),
    }


def read_server_notices(tx: Tx, store: Store) -> tuple[str, ...]:
    """Return a sentence for each of the server's own problems. They change without a new revision."""
    return tuple(f"{each.message[0].upper()}{each.message[1:]}." for each in server_problems.list_all(tx, store))
