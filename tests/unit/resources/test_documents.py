"""A document parses identically as a file on the client and as a request body on the server."""

from __future__ import annotations

import tracemalloc
from pathlib import Path
from typing import Any

import pytest

from rmctl.api.http.json_yaml import load_json, load_yaml
from rmctl.api.http.problems import Problem
from rmctl.cli.errors import CliError
from rmctl.cli.manifests.documents import load

BOTH = ("json", "yaml")
DEEP = "[" * 63 + "]" * 63
VALUES = [
    (BOTH, '{"a": [1E2, -0, 0.5, "\\ud83d\\ude00\\/"]}', [100.0, 0, 0.5, "😀/"]),
    (BOTH, '{"a": [9223372036854775807, -9223372036854775808]}', [2**63 - 1, -(2**63)]),
    (BOTH, '{"a": 1e22}', 1e22),
    (BOTH, '\ufeff{"a": null}', None),
    (BOTH, '---\n{"a": 1}\n---\n', 1),
    (("yaml",), "{a: 1}", 1),
    (("yaml",), "a: [1_000, 0b1, -0x1, 190:20:30, 1e3_0]", ["1_000", "0b1", "-0x1", "190:20:30", "1e3_0"]),
    (("yaml",), "a: [0x1F, 0o17, 012, +3, .5, 5., 1e2]", [31, 15, 12, 3, 0.5, 5.0, 100.0]),
    (
        ("yaml",),
        "a: [yes, no, on, off, y, True, FALSE, ~, null, '']",
        ["yes", "no", "on", "off", "y", True, False, None, None, ""],
    ),
    (("yaml",), "a: [2026-01-31, 2026-01-31T12:00:00Z, =, <<]", ["2026-01-31", "2026-01-31T12:00:00Z", "=", "<<"]),
    (("yaml",), "%YAML 1.1\n---\na: [yes, 010, 1_0, 0b1, 1:30]", ["yes", 10, "1_0", "0b1", "1:30"]),
    (("yaml",), "a: [!!str 1.10, ! 2]", ["1.10", "2"]),
]
REJECTIONS = [
    (BOTH, '{"a": 1, "a": 2}', '1:10: a: duplicate key "a"'),
    (BOTH, '{"a": 9223372036854775808}', "1:7: a: integer outside the 64-bit range"),
    (BOTH, '{"a": 100000000000000000000.0}', "1:7: a: integer outside the 64-bit range"),
    (BOTH, '{"a": 1e400}', "1:7: a: number out of range"),
    (BOTH, '{"a": 1e-400}', "1:7: a: number out of range"),
    (BOTH, '{"a": "\\ud800"}', "1:7: a: invalid Unicode"),
    (BOTH, f'{{"a": [{DEEP}]}}', "1:70: nested more than 64 levels deep"),
    (("json",), '{"a": NaN}', "1:7: a: NaN is not valid JSON"),
    (("json",), '{"a": 1_000}', "1:8: invalid JSON: expecting ',' delimiter"),
    (("json",), '{"a": 1} ---\n{}', "1:10: unexpected data after the document; separate documents with a --- line"),
    (("yaml",), "a: .nan", "1:4: a: NaN cannot be represented in JSON"),
    (("yaml",), "a: -.INF", "1:4: a: -Infinity cannot be represented in JSON"),
    (
        ("yaml",),
        "labels: {1: a}",
        "1:10: labels: keys must be strings, got 1; quote the key, or use a period as the decimal separator",
    ),
    (("yaml",), "a:\n  null: b", "2:3: a: keys must be strings, got null"),
    (("yaml",), "a: {true: b}", "1:5: a: keys must be strings, got true"),
    (("yaml",), "? [a]\n: b", "1:3: keys must be strings, got a list"),
    (("yaml",), "a: !!binary aGk=", "1:4: a: tags are not allowed (tag:yaml.org,2002:binary)"),
    (("yaml",), "a: !!set {b}", "1:4: a: tags are not allowed (tag:yaml.org,2002:set)"),
    (("yaml",), "a: &x [1]\nb: *x", "2:4: b: aliases are not allowed; quote strings that start with *"),
    (("yaml",), "b: 1\nb: 2", '2:1: b: duplicate key "b"'),
]


def cases(table: list[tuple[tuple[str, ...], str, Any]]) -> list[Any]:
    return [
        pytest.param(form, text, result, id=f"{form} {text[:40]!a}") for forms, text, result in table for form in forms
    ]


def from_request(form: str, text: str) -> Any:
    return (load_json if form == "json" else load_yaml)(text.encode())


def from_file(directory: Path, form: str, text: str) -> list[Any]:
    path = directory / f"file.{form}"
    path.write_text(text, encoding="utf-8")
    return [manifest.document for manifest in load([str(path)])]


@pytest.mark.req("B21")
@pytest.mark.parametrize(("form", "text", "value"), cases(VALUES))
def test_a_file_and_a_request_have_the_same_value(tmp_path: Path, form: str, text: str, value: Any) -> None:
    expected = {"a": value}
    parsed = [from_request(form, text), *from_file(tmp_path, form, text)]
    assert [repr(document) for document in parsed] == [repr(expected)] * 2


@pytest.mark.req("B5", "B7", "B9", "B10", "B15", "B23", "B25")
@pytest.mark.parametrize(("form", "text", "message"), cases(REJECTIONS))
def test_a_file_and_a_request_are_rejected_with_the_same_error(
    tmp_path: Path, form: str, text: str, message: str
) -> None:
    with pytest.raises(Problem) as request:
        from_request(form, text)
    with pytest.raises(CliError) as file:
        from_file(tmp_path, form, text)
    assert (request.value.code, request.value.message) == (400, message)
    assert file.value.message == f"{tmp_path}/file.{form}:{message}"


@pytest.mark.parametrize("form", BOTH)
def test_a_file_may_have_several_documents_and_a_request_has_one(tmp_path: Path, form: str) -> None:
    text = '{"a": 1}\n--- # two\n--- \r\n---\n{"a": 2}\n'
    assert from_file(tmp_path, form, text) == [{"a": 1}, {"a": 2}]
    with pytest.raises(Problem, match="5:1: expected one document, found 2"):
        from_request(form, text)


@pytest.mark.req("B9")
@pytest.mark.parametrize("text", ['{{"{key}": [{items}', "? {key}\n: [{items}"])
@pytest.mark.slow
def test_a_long_key_does_not_inflate_memory_use(text: str) -> None:
    """If each item stored its full path, 30 KB of input would use 100 MB."""
    body = text.format(key="k" * 10_000, items="1," * 10_000).encode()
    tracemalloc.start()
    try:
        with pytest.raises(Problem):
            load_yaml(body)
        assert tracemalloc.get_traced_memory()[1] < 30_000_000
    finally:
        tracemalloc.stop()
