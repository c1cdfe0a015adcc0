"""A document is admitted against the others in its batch, which have not been validated yet."""

from __future__ import annotations

import pytest

from rmctl.api.http.write_rules.references import EXPERIMENTS
from rmctl.store.db import meta
from tests.support.builders import a_bundle, a_job_entry
from tests.support.http_serving import API, a_document, serving

WEB = a_job_entry(
    "web",
    template="base",
    onDisconnect="stop",
    preemptible=True,
    env={"DB": "${job.db/main.address}"},
    after={"db/main": "ready"},
    address="vip",
)
TIER = {"name": "own", "kind": "local-servers", "scaleOut": "fixed"}
USERS = [
    a_document("bundle", "shop", a_bundle(WEB, pool="lab")),
    a_document("node-service", "logs", {"pool": "lab", "tiers": ["own"], "job": {"template": "base"}}),
    a_document("node", "n1", {"pool": "lab", "tier": "own", "provider": "agent"}),
    a_document("address", "other", {"ip": "192.0.2.2"}),
]
USED = {
    "template": a_document("template", "base", {"command": ["true"]}),
    "pool": a_document("pool", "lab", {"tiers": [TIER]}),
    "bundle": a_document("bundle", "db", a_bundle(a_job_entry("main"), pool="lab")),
    "address": a_document("address", "vip", {"ip": "192.0.2.1"}),
}
MISTAKES = [
    ("template", {"command": 7}),
    ("template", {"comand": ["true"]}),
    ("template", {"requirements": "large"}),
    ("pool", {"disconnect": {"lostSeconds": "soon"}}),
    ("pool", {"queue": "fair"}),
    ("pool", {"tiers": ["own"]}),
    ("pool", {"tiers": 1}),
    ("bundle", {"jobs": [{"name": "main"}]}),
    ("bundle", {"jobs": [{"jobName": "main", "count": "two"}]}),
    ("bundle", {"jobs": [{"jobName": "main", "count": 10**12}]}),
    ("bundle", {"jobs": "main"}),
    ("address", {"aws": "eipalloc-1"}),
]


@pytest.fixture(scope="module", params=["new", "stored"])
def served(request):
    with serving() as served:
        served.store.write(lambda tx: meta.put(tx, EXPERIMENTS, ["nodeServices"]))
        documents = [*USED.values(), *USERS]
        response = served.client.post(f"{API}/batch", json={"documents": documents, "dryRun": request.param == "new"})
        assert response.is_success, response.text
        yield served


def batch_with(kind, fields):
    """The bundle `new` is admitted even if the other users are stored and unchanged."""
    used = {**USED, kind: USED[kind] | {"spec": USED[kind]["spec"] | fields}}
    return [*used.values(), a_document("bundle", "new", a_bundle(WEB | {"address": None}, pool="lab")), *USERS]


@pytest.mark.parametrize(("kind", "fields"), MISTAKES, ids=str)
def test_the_invalid_document_is_reported_in_either_order(served, kind, fields):
    documents = batch_with(kind, fields)
    for route, ordered in (("batch", documents), ("batch", documents[::-1]), ("plan", documents)):
        response = served.client.post(f"{API}/{route}", json={"documents": ordered})
        assert response.status_code == 422, response.text
        reported = [ordered[cause["document"]] for cause in response.json()["details"]["causes"]]
        assert documents[list(USED).index(kind)] in reported


@pytest.mark.parametrize(
    ("kind", "fields"),
    [("template", {"unknown": 1}), ("pool", {"disconnect": None}), ("pool", {"tiers": [TIER | {"x": 1}]})],
    ids=str,
)
def test_a_null_or_an_ignored_field_does_not_make_it_invalid(served, kind, fields):
    body = {"documents": batch_with(kind, fields), "dryRun": True}
    response = served.client.post(f"{API}/batch", json=body, params={"fieldValidation": "Warn"})
    assert response.is_success, response.text
