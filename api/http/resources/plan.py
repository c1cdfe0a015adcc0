"""`POST /apis/rmctl/v1/plan`: previews the changes and job placements that `apply` would make."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from rmctl.api.http import messages, queries, roles
from rmctl.api.http.notices import pause_warnings
from rmctl.api.http.resources import batch, pruning, writes
from rmctl.api.http.resources.endpoints import ROOT, RouteGroup
from rmctl.api.http.resources.placement_preview import AdmissionPreview, copy_fleet, preview_admission
from rmctl.api.http.services import Caller, Services
from rmctl.api.http.threads import Threads
from rmctl.controllers.cloud.catalog_report import catalog_status
from rmctl.controllers.scheduling.current_catalogs import Catalogs, use_in_draft
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.pool import Pool
from rmctl.store.db.transaction import Tx
from rmctl.store.draft import has_new_spec

CATALOG_TIMEOUT_SECONDS = 20.0


class CatalogPreviews:
    """Fetches catalogs for pools that have not been applied yet, so that a plan can show instance types and prices.

    Lookups run one at a time, outside any transaction.
    """

    def __init__(self, services: Services) -> None:
        self._preview = services.preview_catalogs
        self._thread = ThreadPoolExecutor(1, "http-catalog")

    def is_allowed_for(self, caller: Caller) -> bool:
        """Return True if the caller may look up catalogs.

        Lookups use the server's credentials, so they require permission to apply a pool.
        """
        may_apply = roles.allows(caller, roles.permission_for(f"{ROOT}/batch", "POST")) and not caller.is_limited
        return self._preview is not None and may_apply

    async def look_up(self, pools: Sequence[Pool]) -> dict[str, Catalogs]:
        """Return the catalogs by pool name, omitting pools whose provider does not respond in time."""
        assert self._preview is not None
        previews: dict[str, Catalogs] = {}
        try:
            async with asyncio.timeout(CATALOG_TIMEOUT_SECONDS):
                for pool in pools:
                    previews[pool.name] = await asyncio.wrap_future(self._thread.submit(self._preview, pool))
        except TimeoutError:
            pass
        return previews


class PlanRoutes(RouteGroup):
    """The route behind `rmctl plan`."""

    def __init__(self, services: Services, threads: Threads) -> None:
        super().__init__(services, threads)
        self._catalogs = CatalogPreviews(services)

    def routes(self) -> list[Route]:
        return [Route(f"{ROOT}/plan", self.plan, methods=["POST"])]

    async def plan(self, request: Request) -> Response:
        """Apply the batch to a draft, outside the writer, and run the placer on its jobs.

        Jobs that would stop or restart release their capacity first. The documents are then placed in order, each
        allocating its capacity before the next is placed.
        """
        options, submissions, _, prune = await batch.read_request(request, self._services.secrets, planned=True)
        options = replace(options, dry_run=True)
        caller, traced = messages.caller(request), queries.flag(request.query_params, "trace")

        def changed_pools(tx: Tx) -> list[Pool]:
            results = batch.apply(tx, submissions, options, self._services.criteria)
            written = (result.resource for result in results if has_new_spec(tx, result.resource.ref))
            return [pool for pool in written if isinstance(pool, Pool) and pool.spec.elastic_tier is not None]

        needs_catalogs = self._catalogs.is_allowed_for(caller) and any(item.ref.kind == "pool" for item in submissions)
        pools = await self._threads.write(changed_pools, dry_run=True) if needs_catalogs else []
        catalogs = await self._catalogs.look_up(pools) if pools else {}

        def apply_and_preview(tx: Tx) -> Response:
            fleet = copy_fleet(tx, self._services)
            for name, previewed in catalogs.items():
                use_in_draft(tx, name, previewed)
            results = batch.apply(tx, submissions, options, self._services.criteria)
            pruned = pruning.run(tx, prune, options, fleet)
            warnings = [
                batch.prefix_warning(result.resource.ref, text) for result in results for text in result.warnings
            ]
            plan = plan_document(results, preview_admission(tx, self._services, fleet, results, caller, traced=traced))
            placements = (placement for item in plan["items"] for placement in item.get("placements", ()))
            given = {text for result in results for text in result.warnings}
            texts = (f"{job['job']} {text}" for job in placements for text in job.get("warnings", ()))
            warnings += [text for text in texts if text not in given]
            if summaries := catalog_summaries(pools, catalogs):
                plan["catalogs"] = summaries
                warnings += catalog_warnings(summaries)
            return messages.json_response(plan | pruned, warnings=(*pause_warnings(tx), *warnings))

        return await self._threads.write(apply_and_preview, dry_run=True)


def plan_document(results: Sequence[writes.WriteResult], preview: AdmissionPreview) -> Document:
    """Build the plan: each write's outcome and placements, the instances to launch, and the admission result."""
    items = [{**batch.result_document(written), **item} for written, item in zip(results, preview.items, strict=True)]
    return {
        "kind": "Plan",
        "apiVersion": "rmctl/v1",
        "items": items,
        **preview.launches,
        "admission": preview.admission,
    }


def catalog_summaries(pools: Sequence[Pool], previews: Mapping[str, Catalogs]) -> list[Document]:
    """Return the `catalog` status that each tier would have."""
    return [
        {"pool": pool.name, "tier": tier.name, **status.model_dump(mode="json", by_alias=True, exclude_none=True)}
        for pool in pools
        for tier in pool.spec.tiers
        if (status := catalog_status(tier, previews.get(pool.name, {}))) is not None
    ]


def catalog_warnings(summaries: Sequence[Document]) -> Iterator[str]:
    for summary in summaries:
        yield from (f"pool/{summary['pool']}: tier {summary['tier']}: {text}" for text in summary["problems"])
