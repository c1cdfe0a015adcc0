"""Strict parsing of JSON and YAML request bodies."""

import pytest

from rmctl.api.http import json_yaml
from rmctl.api.http.json_yaml import load_json
from rmctl.api.http.problems import Problem


def parse_error(body, reader=load_json):
    with pytest.raises(Problem) as raised:
        reader(body)
    return raised.value.message


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"", "the request body is empty"),
        (b"  \n", "the request body is empty"),
        (b'{"kind":"Job"', "1:14: unexpected end of JSON"),
        (b"{} {}", "1:4: unexpected data after the document; separate documents with a --- line"),
        (b'{"spec":{"replicas":NaN}}', "1:21: spec.replicas: NaN is not valid JSON"),
        (b'{"spec":[-Infinity]}', "1:10: spec[0]: -Infinity is not valid JSON"),
        (b'{"a":1e400}', "1:6: a: number out of range"),
        (b'{"a":' + b"9" * 4301 + b"}", "1:6: a: integer outside the 64-bit range"),
        (b'{"a":9223372036854775808}', "1:6: a: integer outside the 64-bit range"),
        (b'{"x":{"a":1,"a":2}}', '1:13: x.a: duplicate key "a"'),
        (b"[" * 1_000_000, "1:65: nested more than 64 levels deep"),
        (b"[" * 990 + b"]" * 990, "1:65: nested more than 64 levels deep"),
        (b'{"metadata":{"labels":{"x":"\\ud800"}}}', "1:28: metadata.labels.x: invalid Unicode"),
        (b'{"\xff\xfe":1}', "invalid UTF-8 at byte 2"),
        ('{"a":1}'.encode("utf-16"), "not UTF-8 (it looks like UTF-16)"),
    ],
)
@pytest.mark.req("B1", "B2", "B3", "B5", "B6", "B7", "B8", "B9", "B10", "B14", "B15", "B22", "B23", "B24")
def test_invalid_json_is_rejected_with_its_position(body, message):
    assert parse_error(body) == message


@pytest.mark.req("B21")
def test_valid_json_is_accepted():
    assert load_json(b'\xef\xbb\xbf{"a":[1,-0,9223372036854775807,1.5,null,true,"[[[\\"{"]}') == {
        "a": [1, 0, 9223372036854775807, 1.5, None, True, '[[["{']
    }
    assert load_json(b"[" * 64 + b"]" * 64)


def test_yaml_is_parsed_with_the_1_2_core_schema():
    assert json_yaml.load_yaml(b"a: no\nb: 2026-01-31\nc: 010\nd: [1, x]\n") == {
        "a": "no",
        "b": "2026-01-31",
        "c": 10,
        "d": [1, "x"],
    }


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"a: &a [x]\nb: *a\n", "2:4: b: aliases are not allowed; quote strings that start with *"),
        (b"[" * 3000, "1:65: nested more than 64 levels deep"),
        (b"a: [" * 70, "1:129: nested more than 64 levels deep"),
    ],
)
@pytest.mark.req("B25", "B27")
def test_yaml_aliases_and_deep_nesting_are_rejected(body, message):
    assert parse_error(body, json_yaml.load_yaml) == message


def test_duplicate_yaml_keys_are_rejected():
    assert parse_error(b"a: 1\na: 2\n", json_yaml.load_yaml) == '2:1: a: duplicate key "a"'
