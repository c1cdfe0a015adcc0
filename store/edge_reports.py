"""Each edge node's latest response counts and checks, which controllers can read, unlike its usage samples."""

from __future__ import annotations

from collections.abc import Collection

from rmctl.resources.records.responses import EdgeReport, InstanceResponses, Period, Tally
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx

PREFIX = "responses/"
CHECKS_PREFIX = "backend-checks/"
MAX_AGE_SECONDS = 30.0
"""Three samples, at the default heartbeat interval."""


def put(tx: Tx, node: str, report: EdgeReport) -> EdgeReport:
    """Return the report with each route's recent past."""
    earlier = meta.find(tx, PREFIX + node) or {}
    elapsed_seconds = abs(tx.now - earlier.get("at", 0.0))
    usual = {}
    for uid, rows in report.routes.items():
        before = Period(*earlier.get("usual", {}).get(uid, ()))
        usual[uid] = before.followed_by(Tally.of(rows).over(report.seconds), elapsed_seconds)
    stored = {
        "at": tx.now,
        "routes": {uid: list(map(list, rows)) for uid, rows in report.routes.items()},
        "countsInstances": report.counts_instances,
        "countedSeconds": dict(report.counted_seconds),
        "seconds": report.seconds,
        "usual": {uid: list(period) for uid, period in usual.items()},
    }
    meta.put(tx, PREFIX + node, stored)
    return report._replace(usual=usual)


def find(tx: Tx, node: str, route_uids: Collection[str] | None = None) -> EdgeReport | None:
    """Return the node's counts for these routes, or for all that have any, unless they are outdated."""
    stored = meta.find(tx, PREFIX + node)
    if stored is None or abs(tx.now - stored["at"]) > MAX_AGE_SECONDS:
        return None
    if route_uids is None:
        route_uids = [uid for uid, rows in stored["routes"].items() if rows]
    return EdgeReport(
        {uid: [InstanceResponses(*row) for row in stored["routes"].get(uid, ())] for uid in route_uids},
        stored["countsInstances"],
        stored.get("countedSeconds", {}),
        stored.get("seconds", 0.0),
        {uid: Period(*stored.get("usual", {}).get(uid, ())) for uid in route_uids},
    )


def drop(tx: Tx, node: str) -> None:
    meta.remove(tx, PREFIX + node)
    drop_checks(tx, node)


def put_checks(tx: Tx, node: str, results: dict[str, bool]) -> None:
    meta.put(tx, CHECKS_PREFIX + node, results)


def find_checks(tx: Tx, node: str) -> dict[str, bool] | None:
    """Return whether each check has connected, or None if the node's agent has not reported on any."""
    results: dict[str, bool] | None = meta.find(tx, CHECKS_PREFIX + node)
    return results


def drop_checks(tx: Tx, node: str) -> None:
    if find_checks(tx, node) is not None:
        meta.remove(tx, CHECKS_PREFIX + node)
