"""Invalid manifest files and the error message for each."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from rmctl.cli.errors import CliError
from rmctl.cli.manifests.documents import load
from rmctl.cli.manifests.manifest import Manifest

LoadError = Callable[..., str]


@pytest.fixture
def load_error(tmp_path: Path) -> LoadError:
    """Load an invalid file, check for exit code 2, and return the error line without the directory."""

    def error_line(data: bytes | str, name: str = "file.json") -> str:
        path = tmp_path / name
        path.write_bytes(data.encode() if isinstance(data, str) else data)
        with pytest.raises(CliError) as caught:
            load([str(path)])
        assert caught.value.exit_code == 2
        (line,) = caught.value.lines()
        return line.replace(f"{tmp_path}/", "")

    return error_line


def load_text(tmp_path: Path, text: str, name: str = "file.json") -> list[Manifest]:
    path = tmp_path / name
    path.write_text(text, encoding="utf-8")
    return load([str(path)])


@pytest.mark.req("B1", "B2", "B3", "B4", "B5", "B6", "B7", "B8", "B9", "B10", "B14", "B15", "B23")
@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("", "file.json: empty manifest"),
        (" \n\t ", "file.json: empty manifest"),
        ('{"kind":"Job"', "file.json:1:14: unexpected end of JSON"),
        ('{"kind":"Jo', "file.json:1:9: invalid JSON: unterminated string"),
        ("{} {}", "file.json:1:4: unexpected data after the document; separate documents with a --- line"),
        ("[]", "file.json:1:1: manifest must be an object or a List"),
        ('"x"', "file.json:1:1: manifest must be an object or a List"),
        ("null", "file.json:1:1: manifest must be an object or a List"),
        ("42", "file.json:1:1: manifest must be an object or a List"),
        ('{"spec":{"replicas":NaN}}', "file.json:1:21: spec.replicas: NaN is not valid JSON"),
        ('{"spec":{"replicas":-Infinity}}', "file.json:1:21: spec.replicas: -Infinity is not valid JSON"),
        ('{"spec":{"replicas":Infinity}}', "file.json:1:21: spec.replicas: Infinity is not valid JSON"),
        ('{"spec":{"replicas":1e400}}', "file.json:1:21: spec.replicas: number out of range"),
        ('{"n":1e-400}', "file.json:1:6: n: number out of range"),
        ('{"n":' + "9" * 4301 + "}", "file.json:1:6: n: integer outside the 64-bit range"),
        ('{"n":9223372036854775808}', "file.json:1:6: n: integer outside the 64-bit range"),
        ('{"n":-9223372036854775809}', "file.json:1:6: n: integer outside the 64-bit range"),
        ('{"a":1,"a":2}', 'file.json:1:8: a: duplicate key "a"'),
        ('{"spec":{\n  "a": 1,\n  "a": 2}}', 'file.json:3:3: spec.a: duplicate key "a"'),
        ("[" * 1_000_000, "file.json:1:65: nested more than 64 levels deep"),
        ('{"spec":{"x":' + "[" * 990 + "]" * 990 + "}}", "file.json:1:76: nested more than 64 levels deep"),
        ('{"metadata":{"labels":{"x":"\\ud800"}}}', "file.json:1:28: metadata.labels.x: invalid Unicode"),
    ],
)
def test_json_is_parsed_strictly(load_error: LoadError, text: str, line: str) -> None:
    assert load_error(text) == line


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ("{'a':1}", "file.json:1:2: invalid JSON: expecting property name enclosed in double quotes"),
        ('{"a" 1}', "file.json:1:6: invalid JSON: expecting ':' delimiter"),
        ('{"a":1 "b":2}', "file.json:1:8: invalid JSON: expecting ',' delimiter"),
        ('{"a":01}', "file.json:1:7: invalid JSON: expecting ',' delimiter"),
        ('{"a":tru}', "file.json:1:6: invalid JSON: expecting value"),
        ('{"a":"\\x"}', "file.json:1:7: invalid JSON: invalid \\escape"),
        ('{"a":"\x1b"}', "file.json:1:7: invalid JSON: invalid control character"),
        ('// x\n{"a":1}', "file.json:1:1: invalid JSON: expecting value"),
        ('{"kind":"pool"}\n---\n{"a":\n  [1 2]}', "file.json:4:6: invalid JSON: expecting ',' delimiter"),
    ],
)
def test_a_json_syntax_error_reports_its_position(load_error: LoadError, text: str, line: str) -> None:
    assert load_error(text) == line


def test_valid_json_edge_cases_are_accepted(tmp_path: Path) -> None:
    text = '{"a": [-0, 1E2, 9223372036854775807, -9223372036854775808, 0.5], "b": "\\ud83d\\ude00\\n\\/", "c": null}'
    (manifest,) = load_text(tmp_path, text)
    assert manifest.document == json.loads(text)


@pytest.mark.req("B17")
def test_a_spec_over_one_mebibyte_is_rejected(load_error: LoadError) -> None:
    line = load_error('{"kind":"bundle","spec":{"x":"' + "a" * 1_048_569 + '"}}')
    assert line == "file.json:1:18: spec is 1048577 bytes, limit is 1048576 (1 MiB)"


@pytest.mark.req("B17")
def test_a_spec_of_exactly_one_mebibyte_is_accepted(tmp_path: Path) -> None:
    assert len(load_text(tmp_path, '{"kind":"bundle","spec":{"x":"' + "a" * 1_048_568 + '"}}')) == 1


@pytest.mark.req("B21")
@pytest.mark.parametrize("name", ["file.json", "file.yaml"])
def test_a_byte_order_mark_is_ignored(tmp_path: Path, name: str) -> None:
    assert load_text(tmp_path, '\ufeff{"kind": "pool"}', name)[0].kind == "pool"


@pytest.mark.req("B22", "B24")
@pytest.mark.parametrize("name", ["file.json", "file.yaml"])
def test_only_utf8_is_accepted(load_error: LoadError, name: str) -> None:
    utf16 = f"{name}: not UTF-8 (it looks like UTF-16)"
    text = '{"a":1}'
    assert [load_error(text.encode(code), name) for code in ("utf-16", "utf-16-le", "utf-16-be")] == [utf16] * 3
    assert load_error(b'{"metadata":{"name":"\xff\xfe"}}', name) == f"{name}: invalid UTF-8 at byte 21"


def billion_laughs() -> str:
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 9)}]" for n in range(1, 9)]
    return "\n".join(lines)


@pytest.mark.req("B25", "B27", "B10", "B5", "B9")
@pytest.mark.parametrize(
    ("text", "line"),
    [
        (
            billion_laughs(),
            "file.yaml:2:10: a1[0]: aliases are not allowed; quote strings that start with *",
        ),
        (
            "schedule: {cron: */15 * * * *}",
            "file.yaml:1:18: schedule.cron: aliases are not allowed; quote strings that start with *",
        ),
        ("schedule:\n  cron: * * * * *", "file.yaml:2:9: a string that starts with this character must be quoted"),
        ("a: *", "file.yaml:1:4: a string that starts with this character must be quoted"),
        ("[" * 3000, "file.yaml:1:65: nested more than 64 levels deep"),
        ("spec:\n  a: 1\n  a: 2\n", 'file.yaml:3:3: spec.a: duplicate key "a"'),
        ("a: .nan", "file.yaml:1:4: a: NaN cannot be represented in JSON"),
        ("a: -.inf", "file.yaml:1:4: a: -Infinity cannot be represented in JSON"),
        ("a: 99999999999999999999", "file.yaml:1:4: a: integer outside the 64-bit range"),
        ("a: 1e400", "file.yaml:1:4: a: number out of range"),
        (
            "a: !!python/name:os.system x",
            "file.yaml:1:4: a: tags are not allowed (tag:yaml.org,2002:python/name:os.system)",
        ),
        (
            "1: a",
            "file.yaml:1:1: keys must be strings, got 1; quote the key, or use a period as the decimal separator",
        ),
        ("? [a]\n: b", "file.yaml:1:3: keys must be strings, got a list"),
        ("- a", "file.yaml:1:1: manifest must be an object or a List"),
        (
            "services: {web: {image: nginx}}\n---\nkind: pool",
            "file.yaml:1:1: a compose file cannot share a file with other documents; move it to its own file",
        ),
        ("just text", "file.yaml:1:1: manifest must be an object or a List"),
        ("# nothing\n", "file.yaml: empty manifest"),
        (
            "a: b: c",
            'file.yaml:1:5: unexpected ":": check the indentation and the line above, or quote the value',
        ),
        ("a:\n\tb: 1", "file.yaml:2:1: tabs are not allowed here: indent YAML with spaces"),
        (
            "```yaml\na: 1\n```",
            "file.yaml:1:1: a value cannot start with `: quote it, or remove the Markdown code fences (```)",
        ),
        ("a: @b", "file.yaml:1:4: a string that starts with this character must be quoted"),
        (
            "a:\n   b: 1\n  c: 2",
            "file.yaml:3:3: wrong indentation: sibling fields and list items must start in the same column",
        ),
        ("a: 1\nb\nc: 2", "file.yaml:2:1: expected NAME: VALUE"),
        ("a: 1\nb: 'c\nd: 2", "file.yaml:2:4: unterminated quoted string"),
        ("a: [1, 2", "file.yaml:1:9: expected ',' or ']', but got the end of the input"),
        ('a: "\x1b"', "file.yaml:1:5: this character is not allowed in YAML"),
        ('a: "\\ud800"', "file.yaml:1:4: a: invalid Unicode"),
    ],
)
def test_yaml_is_restricted_to_the_core_schema(load_error: LoadError, text: str, line: str) -> None:
    assert load_error(text, "file.yaml") == line


def test_yaml_1_1_booleans_and_dates_are_strings(tmp_path: Path) -> None:
    (manifest,) = load_text(
        tmp_path, 'a: [no, on, 2026-01-31, 12:30:45, 1_000, 0x1F, 0o17, 012, ~, "1", 1.5]', "file.yaml"
    )
    assert manifest.document["a"] == ["no", "on", "2026-01-31", "12:30:45", "1_000", 31, 15, 12, None, "1", 1.5]


@pytest.mark.parametrize(
    ("text", "position"),
    [
        ("a:\u00a01\nb: 2", "1:3"),
        ("a: b\n\u00a0\u00a0c: 2", "2:1"),
        ("a: [b,\u00a0c]", "1:7: a[1]"),
        ("a\u00a0: b", "1:1"),
    ],
)
def test_a_no_break_space_used_as_whitespace_is_reported(load_error: LoadError, text: str, position: str) -> None:
    assert load_error(text, "file.yaml").startswith(
        f"file.yaml:{position}: a no-break space (U+00A0) is not whitespace"
    )


def test_a_no_break_space_inside_a_string_is_preserved(tmp_path: Path) -> None:
    text = "a: b\u00a0c\nd: '\u00a0'\n"
    assert load_text(tmp_path, text, "file.yaml")[0].document == {"a": "b\u00a0c", "d": "\u00a0"}


def test_multiple_documents_and_lists_are_flattened_in_order(tmp_path: Path) -> None:
    text = "kind: List\nitems:\n- {kind: pool, metadata: {name: a}}\n---\n---\nkind: node\nmetadata: {name: b}\n"
    manifests = load_text(tmp_path, text, "file.yaml")
    assert [
        (manifest.kind, manifest.name, manifest.where("metadata.name").rpartition("/")[2]) for manifest in manifests
    ] == [
        ("pool", "a", "file.yaml:3:27"),
        ("node", "b", "file.yaml:7:12"),
    ]


@pytest.mark.req("B72")
def test_duplicate_documents_are_rejected(load_error: LoadError) -> None:
    text = "\n---\n".join(f"kind: pool\nmetadata: {{name: {name}}}" for name in "aba")
    assert load_error(text, "file.yaml") == "file.yaml:8:12: pool/a: defined twice, first at file.yaml:2:12"


def test_a_resource_defined_in_two_files_reports_both_locations(tmp_path: Path) -> None:
    for name, kind in (("a.yaml", "pool"), ("b.yaml", "Pool")):
        (tmp_path / name).write_text(f"kind: {kind}\nmetadata: {{name: a}}\n", encoding="utf-8")
    with pytest.raises(CliError) as caught:
        load([str(tmp_path)])
    first, second = (f"{tmp_path}/{name}:2:12" for name in ("a.yaml", "b.yaml"))
    assert caught.value.lines() == [f"{second}: pool/a: defined twice, first at {first}"]


def test_a_field_has_a_position_and_a_missing_field_uses_its_parents(tmp_path: Path) -> None:
    text = "kind: bundle\nspec:\n  jobs:\n    - jobName: a\n      requirements:\n        onRuntimeFailure: restrat\n"
    (manifest,) = load_text(tmp_path, text, "bundle.yaml")
    paths = ["spec.jobs[0].requirements.onRuntimeFailure", "spec.jobs[0].requirements.requiredCapacity", "spec.pool"]
    assert [manifest.where(path).rpartition("/")[2] for path in paths] == [
        "bundle.yaml:6:9",
        "bundle.yaml:5:7",
        "bundle.yaml:2:1",
    ]


def test_a_flat_bundle_is_converted_and_keeps_its_field_positions(tmp_path: Path) -> None:
    text = '{"bundleId": "ch-1", "state": "live",\n "pool": "production", "jobs": [{"jobName": "encode"}]}'
    (manifest,) = load_text(tmp_path, text)
    assert manifest.document == {
        "apiVersion": "rmctl/v1",
        "kind": "bundle",
        "metadata": {"name": "ch-1"},
        "spec": {"pool": "production", "jobs": [{"jobName": "encode"}]},
    }
    assert [manifest.where(path).rpartition("/")[2] for path in ("metadata.name", "spec.jobs[0].jobName")] == [
        "file.json:1:2",
        "file.json:2:34",
    ]


@pytest.mark.parametrize(
    ("text", "line"),
    [
        ('{"bundleId":"a","state":"broken"}', 'file.json:1:17: state: must be "live"'),
        (
            '{"bundleId":"a","replicaCount":2}',
            "file.json:1:17: replicaCount: cannot be set; it is derived from resiliencePolicy",
        ),
    ],
)
def test_a_flat_bundle_cannot_set_derived_fields(load_error: LoadError, text: str, line: str) -> None:
    assert load_error(text) == line


@pytest.mark.req("B79", "B81")
def test_unreadable_paths_are_reported_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo")
    (tmp_path / "loop").symlink_to(tmp_path / "loop")
    (tmp_path / "empty").mkdir()
    (tmp_path / "new\nline.json").write_text("{", encoding="utf-8")
    errors = {}
    for name in ("nosuch.json", "fifo", "loop", "empty", "new\nline.json"):
        with pytest.raises(CliError) as caught:
            load([str(tmp_path / name)])
        errors[name] = (caught.value.exit_code, caught.value.message.replace(f"{tmp_path}/", ""))
    assert errors == {
        "nosuch.json": (2, "nosuch.json: no such file"),
        "fifo": (2, "fifo: is a named pipe; use -f - to read from a pipe"),
        "loop": (2, "loop: too many levels of symbolic links"),
        "empty": (2, "empty: no .json, .yaml or .yml files in this directory"),
        "new\nline.json": (2, "new\\x0aline.json:1:2: unexpected end of JSON"),
    }


@pytest.mark.req("B79")
def test_reading_an_endless_device_stops_at_the_size_limit() -> None:
    with pytest.raises(CliError, match=r"^/dev/zero: larger than 16777216 bytes \(16 MiB\)$"):
        load(["/dev/zero"])


@pytest.mark.req("B81")
def test_urls_are_rejected() -> None:
    with pytest.raises(CliError, match="URLs are not supported"):
        load(["http://other.invalid/bundle.yaml"])


def test_a_directory_is_read_in_name_order(tmp_path: Path) -> None:
    for name in ("b.yaml", "a.json", "c.txt"):
        (tmp_path / name).write_text(f'{{"kind": "pool", "metadata": {{"name": "{name[0]}"}}}}', encoding="utf-8")
    (tmp_path / "deep").mkdir()
    (tmp_path / "deep" / "d.yml").write_text('{"kind": "pool", "metadata": {"name": "d"}}', encoding="utf-8")
    (tmp_path / "._a.json").write_bytes(b"\0\5\x16\7")  # an AppleDouble file from macOS
    (tmp_path / ".git").mkdir()
    (tmp_path / ".git" / "x.yaml").write_text("no manifest", encoding="utf-8")
    flat, deep = load([str(tmp_path)]), load([str(tmp_path)], recursive=True)
    assert ([manifest.name for manifest in flat], [manifest.name for manifest in deep]) == (["a", "b"], ["a", "b", "d"])
