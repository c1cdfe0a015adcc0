"""Every way to write a bundle or template names the running jobs that the write restarts or ends."""

from __future__ import annotations

import json

import pytest

from rmctl.api.http.resources.references import References
from rmctl.controllers.admission import expected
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
    with serving() as found:
        found.put_pool()
        found.apply(a_document(spec=a_bundle(a_job_entry("web"), DATABASE)))
        found.store.write(run_jobs)
        yield found


def run_jobs(tx):
    bundle = resources.get(tx, Ref("bundle", "ch-1", "default"))
    for made in expected(bundle.ref, bundle.spec, References(tx)):
        spec = made.spec.model_dump(mode="json", by_alias=True, exclude_unset=True)
        job = resources.create(tx, Ref("job", made.key.wire, "default"), spec, owner=bundle.uid)
        resources.replace_status(tx, job, JobStatus(phase="running", node="a"))


def warned(answer):
    assert answer.status_code == 200, answer.text
    return [text.split('"')[1] for text in answer.headers.get_list("warning")]


@pytest.mark.parametrize("dry", [{"dryRun": "All"}, {}])
def test_a_patch_names_the_jobs_that_it_ends(served, dry):
    assert warned(served.patch(BUNDLE, LESS, **dry)) == ENDS


def test_an_apply_on_the_server_and_a_replacement_do_too(served):
    query = {"fieldManager": "kubectl", "force": "true", "dryRun": "All"}
    applied = served.client.patch(
        f"{API}/{BUNDLE}",
        content=json.dumps(WHOLE),
        headers={"Content-Type": "application/apply-patch+yaml"},
        params=query,
    )
    assert warned(applied) == ENDS
    assert warned(served.client.put(f"{API}/{BUNDLE}", json=WHOLE)) == ENDS


def test_restarts_are_named_unless_the_caller_asks_for_them(served):
    changed = {"spec": {"jobs": [a_job_entry("web", command=["sleep", "1"]), DATABASE]}}
    assert warned(served.patch(BUNDLE, changed)) == ["restarts: ch-1/primary/web"]
    assert warned(served.patch(BUNDLE, {"spec": {"restartedAt": "2026-01-02T03:04:05Z"}})) == []


def test_a_plan_names_the_data_that_a_job_takes_with_it(served):
    (item,) = served.apply(WHOLE, dryRun=True).json()["items"]
    assert item["ends"] == [{"job": "ch-1/primary/db", "node": "a", "volumes": ["rows"]}]
