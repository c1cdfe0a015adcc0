"""Catalog lookups for a planned pool: authorization, and timeouts for a slow provider."""

from __future__ import annotations

import threading

import httpx2
import pytest

from rmctl.api.http.services import Caller
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.tier_catalog import TierCatalog, query_of
from tests.support.http_serving import ApiServer, a_document, serving

TIER = {"name": "cloud", "kind": "aws", "scaleOut": "elastic", "instanceTypes": ["m9.*"], "machine": {"image": "i"}}
BATCH = {"fieldManager": "test", "documents": [a_document("pool", "cloud", {"tiers": [TIER]})]}
TOKENS = {role: Caller("ana", role) for role in ("viewer", "operator")}


def plan(served: ApiServer, role: str) -> httpx2.Response:
    url, headers = f"http://127.0.0.1:{served.port}/apis/rmctl/v1/plan", {"Authorization": f"Bearer {role}"}
    response = httpx2.post(url, json=BATCH, headers=headers, timeout=60)
    assert response.status_code == 200, response.text
    return response


def test_only_a_caller_who_may_apply_the_pool_causes_a_lookup() -> None:
    looked_up = []

    def preview(pool: Pool) -> dict[str, TierCatalog]:
        looked_up.append(pool.name)
        return {"cloud": TierCatalog(query=query_of(pool.spec.tiers[0], "eu-central-1"))}

    with serving(preview_catalogs=preview, tokens=TOKENS) as served:
        assert ("catalogs" in plan(served, "viewer").json(), looked_up) == (False, [])
        response = plan(served, "operator")
    assert ([catalog["tier"] for catalog in response.json()["catalogs"]], looked_up) == (["cloud"], ["cloud"])
    assert "matches no aws instance type in eu-central-1" in response.headers["warning"]


def test_a_plan_does_not_wait_for_a_provider_that_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rmctl.api.http.plan.CATALOG_TIMEOUT_SECONDS", 0.01)
    released = threading.Event()
    try:
        with serving(preview_catalogs=lambda _pool: released.wait() and {}, tokens=TOKENS) as served:
            assert "catalogs" not in plan(served, "operator").json()
    finally:
        released.set()
