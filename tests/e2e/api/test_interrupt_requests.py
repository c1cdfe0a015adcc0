"""The interrupt endpoint: stored fields, and the error message for each invalid request."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.support.http_serving import API, ApiServer, a_document, serving

PATH = f"{API}/nodes/interrupt"


@pytest.fixture(scope="module")
def served() -> Iterator[ApiServer]:
    with serving() as server:
        server.put_pool()
        assert server.apply(a_document("node", "node-a", {"pool": "local"})).status_code == 200
        yield server


@pytest.mark.parametrize(
    ("body", "code", "message"),
    [
        ({"nodes": ["node-x"]}, 404, 'node "node-x" not found'),
        ({"nodes": []}, 400, "nodes: expected a non-empty list of node names"),
        ({"nodes": ["node-a"], "when": 1}, 400, 'unknown field "when"'),
        ({"nodes": ["node-a"], "kind": "spot"}, 422, 'kind: "spot"'),
        ({"nodes": ["node-a"], "deadline": "soon"}, 422, "deadline: expected an RFC 3339 time"),
        (
            {"nodes": ["node-a"], "deadline": "2020-01-01T00:00:00Z"},
            422,
            "deadline: 2020-01-01T00:00:00Z is in the past",
        ),
        ({"nodes": ["node-a"], "deadlineSeconds": 0}, 400, "deadlineSeconds: expected a number greater than 0"),
        ({"nodes": ["node-a"], "deadlineSeconds": "2m"}, 400, "deadlineSeconds: expected a number greater than 0"),
        (
            {"nodes": ["node-a"], "deadlineSeconds": 5, "deadline": "2100-01-01T00:00:00Z"},
            400,
            "deadline and deadlineSeconds are mutually exclusive",
        ),
    ],
)
def test_a_rejected_request_names_the_field_and_stores_nothing(
    served: ApiServer, body: dict[str, Any], code: int, message: str
) -> None:
    response = served.client.post(PATH, json=body)
    assert response.status_code == code
    assert message in response.json()["message"]
    assert served.get("interruptions")["items"] == []


def test_a_manifest_must_have_the_name_of_its_node(served: ApiServer) -> None:
    response = served.apply(a_document("interruption", "node-b", {"node": "node-a"}))
    assert response.status_code == 422
    assert 'spec.node: must be "node-b", the name of the interruption' in response.json()["message"]


def test_a_manual_interruption_records_its_reason_in_the_audit_log() -> None:
    with serving() as served:
        served.put_pool()
        assert served.apply(a_document("node", "node-a", {"pool": "local"})).status_code == 200
        response = served.client.post(PATH, json={"nodes": ["node-a"], "deadlineSeconds": 90, "reason": "rehearsal"})
        (item,) = response.json()["items"]
        assert (response.status_code, item["outcome"]) == (202, "created")
        spec = item["interruption"]["spec"]
        assert (spec["source"], spec["reason"], "deadline" in spec) == ("person", "rehearsal", True)
        events = served.get("events", limit=100)["items"]
        assert any(event["message"].endswith("interrupted the node: rehearsal") for event in events)
