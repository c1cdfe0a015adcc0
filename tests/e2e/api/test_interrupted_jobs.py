"""Every way of writing a bundle or template warns about the running jobs that the write restarts or stops."""

from __future__ import annotations

import json

import pytest

from rmctl.api.http.write_rules.references import References
from rmctl.controllers.admission.expanded_jobs import expected_jobs
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, a_document, serving

BUNDLE = "namespaces/default/bundles/ch-1"
REMOVE_DB_PATCH = {"spec": {"jobs": [a_job_entry("web")]}}
BUNDLE_WITHOUT_DB = a_document(spec=a_bundle(a_job_entry("web")))
STOP_WARNINGS = ["ends: ch-1/primary/db", "deletes volumes: rows of ch-1/primary/db"]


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


def warnings_of(response):
    assert response.status_code == 200, response.text
    return [text.split('"')[1] for text in response.headers.get_list("warning")]


@pytest.mark.parametrize("dry", [{"dryRun": "All"}, {}])
def test_a_patch_warns_about_the_jobs_that_it_stops(served, dry):
    assert warnings_of(served.patch(BUNDLE, REMOVE_DB_PATCH, **dry)) == STOP_WARNINGS


def test_server_side_apply_and_replace_warn_about_stopped_jobs(served):
    query = {"fieldManager": "kubectl", "force": "true", "dryRun": "All"}
    applied = served.client.patch(
        f"{API}/{BUNDLE}",
        content=json.dumps(BUNDLE_WITHOUT_DB),
        headers={"Content-Type": "application/apply-patch+yaml"},
        params=query,
    )
    retention = "retiring volumes: `rmctl undo bundle/ch-1` brings the data back for 7 days"
    assert warnings_of(applied) == [retention, *STOP_WARNINGS]
    assert warnings_of(served.client.put(f"{API}/{BUNDLE}", json=BUNDLE_WITHOUT_DB)) == STOP_WARNINGS


def test_restarts_cause_a_warning_unless_explicitly_requested(served):
    changed = {"spec": {"jobs": [a_job_entry("web", command=["sleep", "1"]), DATABASE]}}
    assert warnings_of(served.patch(BUNDLE, changed)) == ["restarts: ch-1/primary/web"]
    assert warnings_of(served.patch(BUNDLE, {"spec": {"restartedAt": "2026-01-02T03:04:05Z"}})) == []


def test_a_plan_lists_the_volumes_that_are_deleted_with_a_job(served):
    (item,) = served.apply(BUNDLE_WITHOUT_DB, dryRun=True).json()["items"]
    assert item["ends"] == [{"job": "ch-1/primary/db", "node": "a", "volumes": ["rows"]}]
