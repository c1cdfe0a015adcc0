"""Every way of writing a bundle or template warns about the running jobs that the write restarts or stops."""

from __future__ import annotations

import json

import pytest

from rmctl.api.http.resources.references import References
from rmctl.controllers.admission import expected_jobs
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, a_document, serving

BUNDLE = "namespaces/default/bundles/ch-1"
LESS = {"spec": {"jobs": [a_job_entry("web")]}}
WHOLE = a_document(spec=a_bundle(a_job_entry("web")))
ENDS = ["ends: ch-1/primary/db", "deletes volumes: rows of ch-1/primary/db"]


DATABASE = a_job_entry("db", image="postgres:16", container={"volumes": {"/data": "rows", "/log": "/var/log"}})


@pytest.fixture
def served():
    with serving() as server:
        server.put_pool()
        server.apply(a_document(spec=a_bundle(a_job_entry("web"), DATABASE)))
        server.store.write(run_jobs)
        yield server


def run_jobs(tx):
    bundle = resources.get(tx, Ref("bundle", "ch-1", "default"))
    for desired in expected_jobs(bundle.ref, bundle.spec, References(tx)):
        spec = desired.spec.model_dump(mode="json", by_alias=True, exclude_unset=True)
        job = resources.create(tx, Ref("job", desired.key.wire, "default"), spec, owner=bundle.uid)
        resources.replace_status(tx, job, JobStatus(phase="running", node="a"))


def warned(response):
    assert response.status_code == 200, response.text
    return [text.split('"')[1] for text in response.headers.get_list("warning")]


@pytest.mark.parametrize("dry", [{"dryRun": "All"}, {}])
def test_a_patch_warns_about_the_jobs_that_it_stops(served, dry):
    assert warned(served.patch(BUNDLE, LESS, **dry)) == ENDS


def test_server_side_apply_and_replace_warn_about_stopped_jobs(served):
    query = {"fieldManager": "kubectl", "force": "true", "dryRun": "All"}
    applied = served.client.patch(
        f"{API}/{BUNDLE}",
        content=json.dumps(WHOLE),
        headers={"Content-Type": "application/apply-patch+yaml"},
        params=query,
    )
    assert warned(applied) == ENDS
    assert warned(served.client.put(f"{API}/{BUNDLE}", json=WHOLE)) == ENDS


def test_restarts_cause_a_warning_unless_explicitly_requested(served):
    changed = {"spec": {"jobs": [a_job_entry("web", command=["sleep", "1"]), DATABASE]}}
    assert warned(served.patch(BUNDLE, changed)) == ["restarts: ch-1/primary/web"]
    assert warned(served.patch(BUNDLE, {"spec": {"restartedAt": "2026-01-02T03:04:05Z"}})) == []


def test_a_plan_lists_the_volumes_that_are_deleted_with_a_job(served):
    (item,) = served.apply(WHOLE, dryRun=True).json()["items"]
    assert item["ends"] == [{"job": "ch-1/primary/db", "node": "a", "volumes": ["rows"]}]
