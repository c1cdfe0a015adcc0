"""Validation of join token requests."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.operations.join_tokens import JoinRequest, read_request
from rmctl.api.http.problems import Problem


def test_only_the_node_name_is_required() -> None:
    assert read_request({"node": "node-a"}) == JoinRequest("node-a", None, {}, 900.0)
    assert read_request({"node": "node-a", "pool": "p", "labels": {"rack": "r1"}, "ttlSeconds": 60}) == JoinRequest(
        "node-a", "p", {"rack": "r1"}, 60.0
    )


@pytest.mark.parametrize(
    ("body", "errors"),
    [
        ({}, ["node: required"]),
        ({"node": 7}, ["node: expected a string"]),
        (
            {"node": "a", "pool": "A b"},
            ["pool: expected lower-case letters, digits and hyphens, starting and ending with a letter or digit"],
        ),
        ({"node": "a", "labels": ["x"]}, ["labels: expected an object, got a list"]),
        ({"node": "a", "labels": {"x": 1}}, ["labels.x: is not a valid label"]),
        (
            {"node": "a", "labels": {"rmctl/x": "y"}},
            ["labels.rmctl/x: the rmctl/ prefix is reserved for system labels"],
        ),
        ({"node": "a", "ttlSeconds": 0}, ["ttlSeconds: expected a number greater than 0 and at most 604800"]),
        ({"node": "a", "ttlSeconds": True}, ["ttlSeconds: expected a number greater than 0 and at most 604800"]),
        ({"nodes": "a"}, ["unknown field nodes", "node: required"]),
    ],
)
def test_an_invalid_request_reports_every_error(body: Any, errors: list[str]) -> None:
    with pytest.raises(Problem) as raised:
        read_request(body)
    assert (raised.value.code, raised.value.message) == (422, "; ".join(errors))


def test_a_request_must_be_an_object() -> None:
    with pytest.raises(Problem, match="expected an object, got a list"):
        read_request([])
