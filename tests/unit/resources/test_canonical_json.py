"""Canonical JSON gives each value exactly one encoding, and rejects values that JSON cannot represent."""

from __future__ import annotations

import math

import pytest

from rmctl.resources.canonical_json import canonical, fingerprint, first_difference, size


@pytest.mark.req("CC4")
def test_keys_are_sorted_by_code_point_and_whitespace_is_omitted() -> None:
    assert canonical({"é": 1, "Z": [1, {"b": None, "a": True}], "a": "x\n", "𝄞": 0.5, "\uffff": 2}) == (
        '{"Z":[1,{"a":true,"b":null}],"a":"x\\n","é":1,"\uffff":2,"𝄞":0.5}'
    )


@pytest.mark.req("CC4")
def test_a_fingerprint_is_the_digest_of_the_canonical_text() -> None:
    empty = "44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a"
    assert (fingerprint({}), size({"ü": "€"})) == (empty, len('{"ü":"€"}'.encode()))
    assert fingerprint({"a": 1, "b": 2}) == fingerprint({"b": 2, "a": 1}) != fingerprint({"a": 1, "b": 3})


@pytest.mark.req("CC4")
@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf, {1, 2}, b"x", object(), {("a",): 1}])
def test_non_json_values_are_rejected(value: object) -> None:
    with pytest.raises(ValueError, match=r"\S"):
        canonical({"value": value})


@pytest.mark.parametrize(
    ("old", "new", "path"),
    [
        ({"a": 1, "b": {"c": [1, {"d": 2}]}}, {"a": 1, "b": {"c": [1, {"d": 3}]}}, "b.c[1].d"),
        ({"a": 1}, {"a": 1, "b": None}, "b"),
        ({"a": {"b": 1}}, {}, "a"),
        ({"a": [1]}, {"a": [1, 2]}, "a"),
        ({"a": 1}, {"a": True}, "a"),
    ],
)
def test_the_first_difference_is_named_by_its_path(old: object, new: object, path: str) -> None:
    assert first_difference(old, new) == path
