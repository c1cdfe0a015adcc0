"""Parsing the protobuf access reviews that kubectl sends."""

from __future__ import annotations

import pytest

from rmctl.api.http.kubernetes.access_reviews import MAGIC, parse_review
from rmctl.api.http.problems import Problem


def part(number: int, content: bytes) -> bytes:
    return bytes([number << 3 | 2, len(content)]) + content


def test_resource_attributes_are_parsed():
    attributes = part(1, b"default") + part(2, b"get") + part(3, b"rmctl") + part(5, b"bundles")
    data = MAGIC + part(1, part(1, b"v1")) + part(2, part(1, b"") + part(2, part(1, attributes))) + part(3, b"")
    assert parse_review(data, "SelfSubjectAccessReview") == {
        "spec": {"resourceAttributes": {"namespace": "default", "verb": "get", "group": "rmctl", "resource": "bundles"}}
    }


def test_empty_strings_are_preserved():
    data = MAGIC + part(2, part(2, part(2, part(1, b"") + part(2, b"get"))))
    assert parse_review(data, "SelfSubjectAccessReview") == {
        "spec": {"nonResourceAttributes": {"path": "", "verb": "get"}}
    }


def test_the_namespace_of_a_rules_review_is_parsed():
    data = MAGIC + part(2, part(2, part(1, b"shop")))
    assert parse_review(data, "SelfSubjectRulesReview") == {"spec": {"namespace": "shop"}}


@pytest.mark.parametrize("data", [b"", b"{}", MAGIC + b"\x12\x7f", MAGIC + b"\xff" * 12, MAGIC + b"\x12\x02\x12\xff"])
def test_a_malformed_review_is_a_bad_request(data):
    with pytest.raises(Problem) as raised:
        parse_review(data, "SelfSubjectAccessReview")
    assert raised.value.code == 400
