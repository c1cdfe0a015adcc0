"""Selects the catalogs used for placement: stored, previewed by a plan, or recorded for a replay."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.model import updated
from rmctl.resources.names import Ref
from rmctl.resources.tier_catalog import TierCatalog, query_of
from rmctl.store import catalogs, resources
from rmctl.store.db.transaction import Tx

Catalogs = Mapping[str, TierCatalog]
"""Keyed by tier name."""
EMPTY = TierCatalog()


def current_catalogs(tx: Tx, name: str, scheduling: Scheduling) -> Catalogs:
    """Return the pool's catalogs, marking tiers whose catalog is out of date as waiting for a refresh.

    Later elastic tiers wait too, since they would otherwise receive jobs that belong in a preferred tier.
    """
    if not scheduling.clouds:
        return {}
    stored = {entry.tier: entry.catalog for entry in catalogs.list_current(tx, name)}
    pool = resources.find(tx, Ref("pool", name)) if scheduling.catalogs else None
    if not isinstance(pool, Pool):
        return stored
    current: dict[str, TierCatalog] = {}
    awaits = ""
    for tier in pool.spec.tiers:
        query = query_of(tier, scheduling.regions.get(tier.kind, "")) if tier.kind in scheduling.catalogs else None
        catalog = EMPTY if query is None else stored.get(tier.name, EMPTY)
        if query is not None and (catalog.query != query or catalog.retries_subnets):
            awaits = awaits or tier.name
        if awaits and tier.scale_out == "elastic":
            catalog = updated(catalog, awaits=awaits)
        if catalog is not EMPTY:
            current[tier.name] = catalog
    return current


def assume_refreshed(tx: Tx, pool: Pool, previewed: Catalogs, scheduling: Scheduling) -> None:
    """Store a planned pool's catalogs in a sandbox. A tier waits for a missing one only if it cannot launch without."""
    for tier in pool.spec.tiers:
        query = query_of(tier, scheduling.regions.get(tier.kind, "")) if tier.kind in scheduling.catalogs else None
        stored = catalogs.find(tx, pool.name, tier.name)
        catalog = previewed.get(tier.name, EMPTY if stored is None else stored.catalog)
        if query is not None and not query.is_essential and (catalog.query != query or catalog.retries_subnets):
            catalog = TierCatalog(query=query)
        if catalog is not EMPTY:
            catalogs.put(tx, pool.name, catalogs.StoredCatalog(tier.name, catalog, tx.now))


def replay_inputs(used: Catalogs) -> Document:
    """Return the catalog revisions that a placement decision must record in order to be replayed."""
    entries = {tier: [catalog.revision, catalog.awaits] for tier, catalog in used.items()}
    return {"catalogs": entries} if entries else {}


def replayed_catalogs(tx: Tx, pool: str, inputs: Mapping[str, Any]) -> Catalogs | None:
    """Load the catalogs that a decision recorded. Returns None if a revision is no longer retained."""
    replayed = {}
    for tier, (revision, awaits) in inputs.get("catalogs", {}).items():
        catalog = catalogs.find_revision(tx, pool, tier, revision) if revision else EMPTY
        if catalog is None:
            return None
        replayed[tier] = updated(catalog, awaits=awaits)
    return replayed
