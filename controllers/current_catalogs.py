"""The catalogs with which a pool's jobs are placed: the stored ones, those of a plan, and those of a replay."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from rmctl.controllers.placement_settings import Scheduling
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.names import Ref
from rmctl.resources.tier_catalog import TierCatalog, query_of
from rmctl.store import catalogs, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import has_new_spec

Catalogs = Mapping[str, TierCatalog]
"""By tier name."""
EMPTY = TierCatalog()
PREVIEWED = "previewed catalogs"


def current_catalogs(tx: Tx, name: str, scheduling: Scheduling) -> Catalogs:
    """A tier whose catalog does not answer its current spec awaits the refresh that is about to follow.

    So do the elastic tiers after it, which would otherwise get jobs that belong in a preferred tier. No refresh
    follows a draft, so there a tier that can launch without a catalog does not wait.
    """
    if not scheduling.clouds:
        return {}
    stored = {entry.tier: entry.catalog for entry in catalogs.list_current(tx, name)}
    pool = resources.find(tx, Ref("pool", name)) if scheduling.catalogs else None
    if not isinstance(pool, Pool):
        return stored
    stored |= tx.scratch.get((PREVIEWED, name), {})
    current: dict[str, TierCatalog] = {}
    awaits = ""
    for tier in pool.spec.tiers:
        query = query_of(tier, scheduling.regions.get(tier.kind, "")) if tier.kind in scheduling.catalogs else None
        catalog = EMPTY if query is None else stored.get(tier.name, EMPTY)
        if query is not None and catalog.query != query:
            if query.is_essential or not has_new_spec(tx, pool.ref):
                awaits = awaits or tier.name
            else:
                catalog = EMPTY
        if awaits and tier.scale_out == "elastic":
            catalog = catalog.model_copy(update={"awaits": awaits})
        if catalog is not EMPTY:
            current[tier.name] = catalog
    return current


def use_in_draft(tx: Tx, pool: str, previewed: Catalogs) -> None:
    """Plan with catalogs that were looked up for a pool spec that is not stored."""
    tx.scratch[PREVIEWED, pool] = previewed


def replay_inputs(used: Catalogs) -> Document:
    """What a placement decision records in order to find its catalogs again."""
    entries = {tier: [catalog.revision, catalog.awaits] for tier, catalog in used.items()}
    return {"catalogs": entries} if entries else {}


def replayed_catalogs(tx: Tx, pool: str, inputs: Mapping[str, Any]) -> Catalogs | None:
    """None if a revision is no longer retained."""
    replayed = {}
    for tier, (revision, awaits) in inputs.get("catalogs", {}).items():
        catalog = catalogs.find_revision(tx, pool, tier, revision) if revision else EMPTY
        if catalog is None:
            return None
        replayed[tier] = catalog.model_copy(update={"awaits": awaits})
    return replayed
