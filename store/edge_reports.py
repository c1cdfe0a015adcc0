"""Each edge node's latest count of responses, which controllers can read, unlike its usage samples."""

from __future__ import annotations

from collections.abc import Collection

from rmctl.resources.records.responses import EdgeReport, InstanceResponses
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

PREFIX = "responses/"
MAX_AGE_SECONDS = 30.0
"""Three samples, at the default heartbeat interval."""


def put(tx: Tx, node: str, report: EdgeReport) -> None:
    routes = {uid: list(map(list, rows)) for uid, rows in report.routes.items()}
    meta.put(tx, PREFIX + node, {"at": tx.now, "routes": routes, "countsInstances": report.counts_instances})


def find(tx: Tx, node: str, route_uids: Collection[str] | None = None) -> EdgeReport | None:
    """Return the node's counts for these routes, or for all that have any, unless they are outdated."""
    stored = meta.find(tx, PREFIX + node)
    if stored is None or abs(tx.now - stored["at"]) > MAX_AGE_SECONDS:
        return None
    if route_uids is None:
        route_uids = [uid for uid, rows in stored["routes"].items() if rows]
    routes = {uid: [InstanceResponses(*row) for row in stored["routes"].get(uid, ())] for uid in route_uids}
    return EdgeReport(routes, stored["countsInstances"])


def drop(tx: Tx, node: str) -> None:
    meta.remove(tx, PREFIX + node)
