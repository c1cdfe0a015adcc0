"""Unsupported fields over HTTP: new manifests are rejected, but stored resources stay usable."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.fixtures.api_servers import api_with_pool  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, ApiServer, a_document

BUNDLES = "namespaces/default/bundles"
FIELDS: dict[str, Any] = {"runAs": "nobody"}


def rejected_fields(response: Any) -> list[str]:
    assert response.status_code == 422, response.text
    return [cause["field"] for cause in response.json()["details"]["causes"]]


@pytest.mark.parametrize("field", FIELDS)
def test_apply_plan_and_create_reject_a_new_manifest(served: ApiServer, field: str) -> None:
    document = a_document(spec=a_bundle(a_job_entry(**{field: FIELDS[field]})))
    for path, body in (("batch", {"documents": [document]}), ("plan", {"documents": [document]}), (BUNDLES, document)):
        assert rejected_fields(served.client.post(f"{API}/{path}", json=body)) == [f"spec.jobs[0].{field}"]
    assert served.get(BUNDLES)["items"] == []


@pytest.mark.parametrize(
    ("kind", "spec", "field"),
    [
        ("pool", {"tiers": [{"name": "test", "kind": "simulated"}]}, "spec.tiers[0].kind"),
        ("node", {"pool": "local", "provider": "simulated"}, "spec.provider"),
        ("pool", {"tiers": [{"name": "own", "kind": "local-servers"}], "quota": {"gpu": 4}}, "spec.quota"),
        ("node-service", {"job": {"command": ["true"]}, "provides": ["metrics"]}, "spec.provides"),
    ],
)
def test_unimplemented_features_are_rejected(served: ApiServer, kind: str, spec: dict[str, Any], field: str) -> None:
    assert field in rejected_fields(served.apply(a_document(kind, "other", spec=spec)))


def test_a_stored_bundle_is_shown_restarted_applied_and_deleted(served: ApiServer) -> None:
    spec = a_bundle(a_job_entry(**FIELDS))
    served.store.write(lambda tx: resources.create(tx, Ref("bundle", "ch-1", "default"), spec))
    assert served.get(f"{BUNDLES}/ch-1")["spec"]["jobs"][0]["runAs"] == "nobody"
    assert served.patch(f"{BUNDLES}/ch-1", {"spec": {"restartedAt": "2026-01-31T12:00:00Z"}}).status_code == 200
    assert served.apply(a_document(spec={**spec, "priority": 5})).status_code == 200
    other = a_document(spec=a_bundle(a_job_entry(**{**FIELDS, "runAs": "root"})))
    assert rejected_fields(served.apply(other)) == ["spec.jobs[0].runAs"]
    assert served.client.delete(f"{API}/{BUNDLES}/ch-1").status_code == 200


def test_a_schedule_that_targets_a_job_suggests_a_cron_job_instead(served: ApiServer) -> None:
    spec = {"cron": "0 3 * * *", "wakes": [{"kind": "job", "key": "shop/primary/dump"}]}
    (item,) = served.apply(a_document("schedule", "nightly", spec=spec)).json()["items"]
    assert item["hint"].endswith("set `schedule` on shop/primary/dump in its bundle instead")
