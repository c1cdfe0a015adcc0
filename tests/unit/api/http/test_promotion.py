"""Validation of `promote` requests."""

from __future__ import annotations

from tests.support.http_serving import API, a_document, serving


def test_only_a_reconciled_bundle_or_node_service_can_be_promoted() -> None:
    with serving() as served:
        served.put_pool()
        template = {"apiVersion": "rmctl/v1", "kind": "template", "metadata": {"name": "web"}, "spec": {}}
        served.apply(a_document(), template).raise_for_status()
        codes = {
            path: served.client.post(f"{API}/namespaces/default/{path}/promote", json={}).status_code
            for path in ("bundles/ch-1", "bundles/other", "templates/web")
        }
    assert codes == {"bundles/ch-1": 409, "bundles/other": 404, "templates/web": 400}
