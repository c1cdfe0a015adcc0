"""Validation of user token and certificate requests."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.api.http.operations.users import TokenRequest, read_request
from rmctl.api.http.problems import Problem


def test_a_token_has_no_ttl_unless_the_request_sets_one() -> None:
    assert read_request({"name": "ana", "role": "viewer"}) == TokenRequest("ana", "viewer")
    assert read_request({"name": "ana", "role": "admin", "ttlSeconds": 60, "certificate": True}) == TokenRequest(
        "ana", "admin", 60.0, certificate=True
    )


@pytest.mark.parametrize(
    ("body", "errors"),
    [
        ({}, ["name: required", "role: required: one of viewer, deployer, operator, admin"]),
        ({"name": "ana", "role": "king"}, ['role: "king" is not one of viewer, deployer, operator, admin']),
        ({"name": "ana", "role": 1}, ["role: 1 is not one of viewer, deployer, operator, admin"]),
        (
            {"name": "ana", "role": "admin", "ttlSeconds": -1},
            ["ttlSeconds: expected a number greater than 0 and at most 316224000"],
        ),
        ({"name": "ana", "role": "admin", "certificate": "yes"}, ["certificate: expected true or false"]),
        ({"name": "ana", "role": "admin", "group": "x"}, ["unknown field group"]),
    ],
)
def test_an_invalid_request_names_every_error(body: Any, errors: list[str]) -> None:
    with pytest.raises(Problem) as raised:
        read_request(body)
    assert (raised.value.code, raised.value.message) == (422, "; ".join(errors))
