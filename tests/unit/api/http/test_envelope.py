"""Validation of a submitted document's apiVersion, kind and metadata."""

from pathlib import Path

import pytest

from rmctl.api.http.envelope import quoted, read
from rmctl.api.http.problems import invalid
from rmctl.resources import registry
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.names import LABEL_RULE, Ref
from rmctl.resources.validation import Invalid, parse
from tests.support.builders import a_job_entry


def a_document(metadata=None, **fields):
    """A bundle manifest. Its spec is not validated here."""
    return {
        "apiVersion": "rmctl/v1",
        "kind": "bundle",
        "metadata": {"name": "ch-1", **(metadata or {})},
        "spec": {"pool": "p"},
        **fields,
    }


def validation_errors(document, **expected):
    """The document's validation errors, formatted for display."""
    with pytest.raises(Invalid) as raised:
        read(document, **expected)
    return [str(error) for error in raised.value.errors]


def test_a_submission_has_the_documents_identity_and_metadata():
    submission = read(
        a_document({"labels": {"a": "b"}, "resourceVersion": "7", "uid": "u", "generation": 3}, status={"x": 1})
    )
    assert (submission.ref, submission.spec, submission.labels) == (
        Ref("bundle", "ch-1", "default"),
        {"pool": "p"},
        {"a": "b"},
    )
    assert (submission.resource_version, submission.uid, submission.sent) == (
        7,
        "u",
        {"generation": 3, "status": {"x": 1}},
    )


def test_namespace_is_an_alias_for_project():
    assert read(a_document({"project": "films"})).ref.project == "films"
    assert read(a_document({"namespace": "films"}), project="films").ref.project == "films"
    assert validation_errors(a_document({"namespace": "a", "project": "b"})) == [
        'metadata.namespace: expected "b", got "a"'
    ]
    assert validation_errors(a_document({"namespace": "a"}), project="b") == [
        'metadata.namespace: expected "b", got "a"'
    ]


def test_an_empty_status_and_creation_timestamp_are_ignored():
    assert read(a_document({"creationTimestamp": None}, status={})).sent == {}


def test_a_spare_pool_accepts_spec_as_an_alias_for_shape():
    shape = {"instanceType": "m5.large", "region": "eu-central-1"}
    aliased = read(a_document(kind="spare-pool", spec={"pool": "x", "spec": shape}))
    assert aliased.spec == {"pool": "x", "shape": shape}
    both = read(a_document(kind="spare-pool", spec={"shape": shape, "spec": shape}))
    assert both.spec == {"shape": shape, "spec": shape}


@pytest.mark.parametrize("name", ["", None])
@pytest.mark.req("B28")
def test_a_name_is_required(name):
    assert validation_errors(a_document({"name": name})) == ["metadata.name: required"]


@pytest.mark.req("F35", "F425")
def test_an_empty_pool_name_has_its_own_error_code():
    with pytest.raises(Invalid) as raised:
        read(a_document({"name": ""}, kind="pool"))
    assert [error.code for error in raised.value.errors] == ["emptyPoolName"]
    assert invalid(raised.value.errors).causes[0].as_document()["code"] == "emptyPoolName"
    with pytest.raises(Invalid) as raised:
        parse(BundleSpec, {"pool": "", "jobs": [a_job_entry()]})
    assert [(error.path, error.code) for error in raised.value.errors] == [("spec.pool", "emptyPoolName")]


@pytest.mark.req("B28")
def test_a_name_must_be_a_string():
    assert validation_errors(a_document({"name": 5})) == ["metadata.name: expected a string, got 5"]


@pytest.mark.req("B29")
def test_a_name_is_at_most_63_characters():
    assert validation_errors(a_document({"name": "a" * 64})) == [
        f'metadata.name: must be at most 63 characters, got "{"a" * 64}"'
    ]
    assert read(a_document({"name": "a" * 63})).ref.name == "a" * 63


@pytest.mark.parametrize(
    "name",
    [
        "Job_A",
        "-a",
        "a-",
        "a..b",
        "a b",
        "a\0b",
        "ａｂｃ",
        "jоb",
        "a²",
        "٣",
        "../../etc/passwd",
        "a/b",
        "a%2fb",
        ".",
        "..",
        "x' OR 1=1 --",
    ],
)
@pytest.mark.req("B30", "B32", "B33", "B34", "B35")
def test_a_name_is_a_dns_label(name):
    assert validation_errors(a_document({"name": name})) == [f"metadata.name: {LABEL_RULE}, got {quoted(name)}"]


@pytest.mark.req("B41")
def test_labels_have_limits():
    assert validation_errors(a_document({"labels": {f"k{n}": "" for n in range(65)}})) == [
        "metadata.labels: must have at most 64 labels, got 65"
    ]
    assert validation_errors(a_document({"labels": {"x": "v" * 64}})) == [
        "metadata.labels.x: must be at most 63 characters"
    ]
    assert validation_errors(a_document({"labels": {"x/": "v"}})) == [
        "metadata.labels.x/: expected PREFIX/NAME, but the name is missing"
    ]
    assert validation_errors(a_document({"labels": {"x": 1}})) == ["metadata.labels.x: expected a string, got 1"]
    assert validation_errors(a_document({"labels": {"x": "\x1b[2J"}}))[0].startswith(
        "metadata.labels.x: expected letters, "
    )


@pytest.mark.req("B37")
def test_control_characters_are_escaped_in_errors():
    assert validation_errors(a_document({"labels": {"\x1b[2J": "v"}})) == [
        "metadata.labels.\\x1b[2J: expected [PREFIX/]NAME consisting of letters, digits, - _ and ."
    ]


def test_annotations_may_hold_256_kib():
    assert validation_errors(a_document({"annotations": {"a": "x" * 262144}})) == [
        "metadata.annotations: total size must be at most 262144 bytes (256 KiB)"
    ]


@pytest.mark.req("B49")
def test_unknown_fields_kinds_and_versions_are_reported_together():
    document = a_document({"nmae": "x"}, stauts={}) | {"kind": "bundel", "apiVersion": "v1"}
    assert validation_errors(document) == [
        "unknown field stauts (did you mean status?)",
        'apiVersion: expected rmctl/v1, got "v1"',
        'kind: unknown kind "bundel" (did you mean bundle?)',
        "unknown field metadata.nmae (did you mean name?)",
    ]


@pytest.mark.parametrize(
    ("kind", "places", "hint"),
    [
        ("note", [], "custom kinds can only be resolved by the server"),
        ("note", ["/a", "/b"], "a custom kind is defined by note.resource_manager.py in /a, /b"),
        ("note", list("abcde"), "a custom kind is defined by note.resource_manager.py in a, b, c or 2 more"),
        ("No/te", ["/a"], ""),
        (7, ["/a"], ""),
    ],
)
def test_an_unknown_kind_hints_at_where_a_custom_kind_is_defined(kind, places, hint):
    registry.DEFINITION_DIRECTORY_LISTERS.append(lambda: map(Path, places))
    try:
        with pytest.raises(Invalid) as raised:
            read(a_document() | {"kind": kind})
    finally:
        registry.DEFINITION_DIRECTORY_LISTERS.pop()
    assert [error.hint for error in raised.value.errors] == [hint]


@pytest.mark.parametrize("version", ["abc", "-1", "0x10", "1e3", 7])
@pytest.mark.req("B48")
def test_a_resource_version_must_be_a_string_of_digits(version):
    assert validation_errors(a_document({"resourceVersion": version})) == [
        "metadata.resourceVersion: expected a string containing an integer"
    ]


def test_the_name_must_match_the_path():
    assert validation_errors(a_document(), name="ch-2") == [
        'metadata.name: expected "ch-2" to match the URL path, got "ch-1"'
    ]
