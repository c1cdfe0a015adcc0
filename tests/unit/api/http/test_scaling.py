"""Scaling an entry changes its count and nothing else."""

import pytest

from rmctl.resources.names import Ref
from rmctl.store import resources
from tests.support.builders import a_bundle, a_job_entry, a_job_spec
from tests.support.http_serving import API, a_document, serving
from tests.support.page_fleet import put

SHOP = Ref("bundle", "shop", "default")


def a_shop(**web):
    return a_document(name="shop", spec=a_bundle(a_job_entry("web", count=2, **web), a_job_entry("db")))


@pytest.fixture
def served():
    with serving() as server:
        server.put_pool()
        server.apply(a_shop()).raise_for_status()
        yield server


def scale(served, body, **query):
    return served.client.post(f"{API}/bundles/shop/scale", json=body, params=query)


def counts(served):
    return [entry.get("count") for entry in served.get("bundles/shop")["spec"]["jobs"]]


def test_the_count_holds_until_the_next_apply(served):
    assert scale(served, {"job": "web", "count": 5}, dryRun="All").json()["kind"] == "Plan"
    assert counts(served) == [2, None]
    assert scale(served, {"job": "web", "count": 5}).json()["items"][0]["outcome"] == "configured"
    assert scale(served, {"job": "db", "count": 1}).json()["items"][0]["outcome"] == "unchanged"
    assert counts(served) == [5, None]
    served.apply(a_shop()).raise_for_status()
    assert counts(served) == [2, None]


def test_a_count_survives_a_manifest_that_never_had_one(served):
    scale(served, {"job": "db", "count": 3}).raise_for_status()
    kept = "keeping count 3 for db, because the manifest sets none"
    same = served.apply(a_shop())
    assert (same.json()["items"][0]["outcome"], kept in same.headers["warning"]) == ("unchanged", True)
    changed = a_shop(env={"V": "2"})
    assert (
        kept
        in served.client.post(f"{API}/plan", json={"documents": [changed], "fieldManager": "rmctl"}).headers["warning"]
    )
    served.apply(changed).raise_for_status()
    assert counts(served) == [2, 3]


def test_a_count_that_is_removed_from_the_manifest_returns_to_one(served):
    without = a_document(name="shop", spec=a_bundle(a_job_entry("db"), a_job_entry("web")))
    scale(served, {"job": "web", "count": 5}).raise_for_status()
    scale(served, {"job": "db", "count": 3}).raise_for_status()
    served.apply(without).raise_for_status()
    assert counts(served) == [3, None]
    scale(served, {"job": "web", "count": 4}).raise_for_status()
    served.apply(without).raise_for_status()
    assert counts(served) == [3, 4]


def test_an_entry_that_becomes_an_array_does_not_keep_its_count(served):
    scale(served, {"job": "db", "count": 3}).raise_for_status()
    array = a_document(name="shop", spec=a_bundle(a_job_entry("web", count=2), a_job_entry("db", tasks=9)))
    assert "keeping count" not in served.apply(array).headers.get("warning", "")


@pytest.mark.parametrize("jobs", ["db", [7], [{"jobName": ["db"]}, {"jobName": "db"}]])
def test_a_malformed_manifest_for_a_scaled_bundle_is_invalid(served, jobs):
    scale(served, {"job": "db", "count": 3}).raise_for_status()
    assert (served.apply(a_document(name="shop", spec={"jobs": jobs})).status_code, counts(served)) == (422, [2, 3])


def test_bad_requests_name_the_problem_and_change_nothing(served):
    cases = {
        'has no entry "web-2"; its entries are web, db': {"job": "web-2", "count": 3},
        "has several entries, so one must be named": {"count": 3},
        "count: expected an integer of at least 0, got -1": {"job": "web", "count": -1},
        'count: expected an integer of at least 0, got "3"': {"job": "web", "count": "3"},
        "must be <= 64, got 65": {"job": "web", "count": 65},
        "no fields other than job, count, deleteVolumes": {"job": "web", "replicas": 3},
    }
    messages = {text: scale(served, body).json()["message"] for text, body in cases.items()}
    assert {text: message for text, message in messages.items() if text not in message} == {}
    assert counts(served) == [2, None]


@pytest.mark.parametrize("fields", [{}, {"deleteVolumes": True}])
def test_scaling_down_names_the_scoped_volumes_that_it_retires(served, fields):
    container = {"image": "app:1", "container": {"volumes": {"/data": "data"}}}
    served.apply(a_shop(**container)).raise_for_status()
    job, spec = Ref("job", "shop.primary.web-2", "default"), a_job_spec("web-2", bundle="shop", **container)
    served.store.write(lambda tx: put(tx, job, spec, owner=resources.get(tx, SHOP).uid, phase="running", node="n1"))
    (item,) = scale(served, {"job": "web", "count": 1, **fields}).raise_for_status().json()["items"]
    assert [volume["job"] for volume in item["deletesVolumes"]] == ["shop/primary/web-2"]
    assert counts(served) == [1, None]
