"""Looks up the catalogs of pools that are planned but not applied, so that a plan can name types and prices."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from rmctl.api.http import roles
from rmctl.api.http.resources.endpoints import ROOT
from rmctl.api.http.services import Caller, Services
from rmctl.controllers.catalog_report import catalog_status
from rmctl.controllers.current_catalogs import Catalogs
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.pool import Pool

TIMEOUT_SECONDS = 20.0


class CatalogPreviews:
    """One lookup runs at a time, outside of any transaction."""

    def __init__(self, services: Services) -> None:
        self._preview = services.preview_catalogs
        self._thread = ThreadPoolExecutor(1, "http-catalog")

    def are_open_to(self, caller: Caller) -> bool:
        """A lookup uses the server's cloud credentials, so the caller must be someone who could apply the pool."""
        may_apply = roles.allows(caller, roles.need(f"{ROOT}/batch", "POST")) and not caller.is_limited
        return self._preview is not None and may_apply

    async def look_up(self, pools: Sequence[Pool]) -> dict[str, Catalogs]:
        """By pool name. Pools whose provider does not respond in time are left out."""
        assert self._preview is not None
        previews: dict[str, Catalogs] = {}
        try:
            async with asyncio.timeout(TIMEOUT_SECONDS):
                for pool in pools:
                    previews[pool.name] = await asyncio.wrap_future(self._thread.submit(self._preview, pool))
        except TimeoutError:
            pass
        return previews


def catalog_summaries(pools: Sequence[Pool], previews: Mapping[str, Catalogs]) -> list[Document]:
    """The `catalog` that each tier would have in its status."""
    return [
        {"pool": pool.name, "tier": tier.name, **status.model_dump(mode="json", by_alias=True, exclude_none=True)}
        for pool in pools
        for tier in pool.spec.tiers
        if (status := catalog_status(tier, previews.get(pool.name, {}))) is not None
    ]


def catalog_warnings(summaries: Sequence[Document]) -> Iterator[str]:
    for summary in summaries:
        yield from (f"pool/{summary['pool']}: tier {summary['tier']}: {text}" for text in summary["problems"])
