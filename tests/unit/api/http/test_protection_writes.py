"""Writes of the protection annotation, and the warning about a preemptible job that cannot be preempted."""

from __future__ import annotations

import time

import pytest

from rmctl.resources.instants import rfc3339
from rmctl.resources.kinds.job_fields.protection import PROTECTED_UNTIL
from tests.fixtures.api_servers import empty_api  # noqa: F401
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.http_serving import a_document

BUNDLE = "bundles/ch-1"


def protection(value: str | None) -> dict:
    return {"metadata": {"annotations": {PROTECTED_UNTIL: value}}}


def test_a_protection_makes_no_generation_and_survives_an_apply(served):
    served.put_pool()
    served.apply(a_document())
    until = rfc3339(int(time.time()) + 3600)
    assert served.patch(BUNDLE, protection(until), fieldManager="rmctl-verbs").json()["metadata"]["generation"] == 1
    for document in (a_document(), a_document(spec=a_bundle(priority=1), annotations={"note": "new"})):
        assert served.apply(document).status_code == 200
        assert served.get(BUNDLE)["metadata"]["annotations"][PROTECTED_UNTIL] == until


@pytest.mark.parametrize(
    ("path", "value", "error"),
    [
        (BUNDLE, "22:00", "expected an RFC 3339 time"),
        (BUNDLE, "9000-01-01T00:00:00Z", "must be at most 7 days from now"),
        ("pools/local", "2020-01-01T00:00:00Z", "only bundles and jobs can be protected, not a pool"),
    ],
)
def test_a_bad_protection_is_rejected(served, path, value, error):
    served.put_pool()
    served.apply(a_document())
    response = served.patch(path, protection(value))
    assert (response.status_code, error in response.json()["message"]) == (422, True)
    assert PROTECTED_UNTIL not in served.get(path)["metadata"].get("annotations", {})


@pytest.mark.parametrize("backfill", [False, True])
def test_a_preemptible_job_gets_a_warning_in_a_pool_without_backfill(served, backfill):
    served.apply(a_document("pool", "local", a_pool(queue={"backfill": backfill})))
    response = served.apply(a_document(spec=a_bundle(a_job_entry("j", preemptible=True))))
    assert ("pool local has no queue.backfill" in response.text + str(response.headers.raw)) != backfill
