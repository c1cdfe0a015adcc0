"""`metadata.generateName` numbers bundles from one counter that never repeats."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count

import pytest

from rmctl.resources.records.workload import SINGLETON_ANNOTATION, TITLE_ANNOTATION
from rmctl.store.auth.secrets import SecretFiles
from rmctl.store.db import meta
from rmctl.store.maintenance import epochs
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, ApiServer, a_document, serving


@pytest.fixture
def served(tmp_path) -> Iterator[ApiServer]:
    with serving(secrets=SecretFiles(tmp_path / "secrets", map(str, count()).__next__)) as server:
        server.put_pool()
        yield server


def numbered(prefix="job-", project="default", **entry):
    document = a_document(spec=a_bundle(a_job_entry(**entry)))
    return document | {"metadata": {"generateName": prefix, "project": project}}


def names(response):
    assert response.is_success, response.text
    return [item["name"] for item in response.json()["items"]]


def test_projects_and_prefixes_share_one_counter_and_an_array_reserves_a_number_per_task(served):
    assert names(served.apply(numbered(), numbered(tasks=3), numbered("x", "other"))) == ["job-1", "job-2", "x6"]
    created = served.client.post(f"{API}/bundles", json=numbered()).json()["metadata"]
    assert (created["name"], created["labels"]) == ("job-7", {"rmctl/id": "7"})


def test_only_a_stored_bundle_uses_up_a_number(served):
    assert served.apply(numbered(command=[])).status_code == 422
    assert names(served.apply(numbered(), dryRun=True)) == names(served.apply(numbered())) == ["job-1"]
    assert served.client.delete(f"{API}/bundles/job-1").is_success
    assert names(served.apply(numbered())) == ["job-2"]
    assert served.client.post(f"{API}/undo", json={"resources": [{"kind": "bundle", "name": "job-1"}]}).is_success
    assert served.get("bundles/job-1")["metadata"]["labels"] == {"rmctl/id": "1"}


def test_a_name_that_is_taken_is_skipped(served):
    served.apply(a_document(name="job-1"))
    assert names(served.apply(numbered(), a_document(name="job-2"))) == ["job-3", "job-2"]


def test_the_request_can_carry_a_secret(served):
    document = numbered(secretEnv={"A": {"secret": "env", "key": "A"}})
    assert names(served.apply(document, secrets=[{"document": 0, "name": "env", "values": {"A": "1"}}])) == ["job-1"]


def test_a_restore_skips_the_numbers_that_the_lost_database_may_have_issued(served):
    served.store.write(lambda tx: meta.put(tx, epochs.NAME, epochs.after_restore(0, 1_800_000_000)))
    assert names(served.apply(numbered(), numbered())) == ["job-1800000000001", "job-1800000000002"]


@pytest.mark.parametrize(
    ("document", "options", "problem"),
    [
        (numbered("Job"), {}, "expected lower-case letters"),
        (numbered("a" * 48), {}, "at most 47 characters"),
        (numbered(7), {}, "expected a string"),
        (a_document(generateName="job-"), {}, "cannot be combined with a name"),
        (numbered() | {"kind": "template"}, {}, "only a bundle"),
        (numbered(), {"prune": {"selector": "a=b"}}, "cannot be combined"),
    ],
)
def test_bad_input_is_rejected(served, document, options, problem):
    response = served.apply(document, **options)
    assert (response.is_client_error, problem in response.text) == (True, True), response.text


def test_a_singleton_also_waits_for_the_namesakes_that_its_client_has_not_seen(served):
    def submit(title, seen=None, project="default"):
        document = numbered(project=project)
        notes = {} if seen is None else {SINGLETON_ANNOTATION: str(seen)}
        document["metadata"]["annotations"] = {TITLE_ANNOTATION: title, **notes}
        response = served.apply(document)
        assert response.is_success, response.text
        return response.json()["items"][0]["object"]

    submit("nightly")
    second, _, _ = submit("nightly", seen=1), submit("other"), submit("nightly", project="other")
    fifth = submit("nightly")
    last = submit("nightly", seen=1)

    assert not second["spec"]["jobs"][0].get("after")
    (entry,) = last["spec"]["jobs"]
    assert entry["after"] == {"job-2/web": "ended", "job-5/web": "ended"}
    assert entry["afterUids"] == {"job-2": second["metadata"]["uid"], "job-5": fifth["metadata"]["uid"]}
    assert SINGLETON_ANNOTATION not in last["metadata"]["annotations"]
