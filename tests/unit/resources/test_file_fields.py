"""The `files` field of job entries and templates."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job_fields.files import MAX_BUNDLE_BYTES, MAX_TEMPLATE_BYTES
from rmctl.resources.kinds.manifest_rules import new_value_errors
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.substitution import with_values
from rmctl.resources.validation import Invalid, parse
from tests.support.builders import a_bundle, a_job_entry

BLOB = {"blob": "sha256:" + "a" * 64}
SOURCE = "expected a string, or an object with one of text, from, blob, or secret and key"


def validation_error(files: Any, **fields: Any) -> str:
    with pytest.raises(Invalid) as caught:
        parse(BundleSpec, a_bundle(a_job_entry(files=files, **fields)), by_name=False)
    (error,) = caught.value.errors
    return str(error)


@pytest.mark.parametrize(
    ("path", "problem"),
    [
        ("../x", 'must be a file inside the job directory, without ".." or control characters'),
        ("a/../../x", 'must be a file inside the job directory, without ".." or control characters'),
        ("~/x", 'must be a file inside the job directory, without ".." or control characters'),
        ("", 'must be a file inside the job directory, without ".." or control characters'),
        ("./a", "must be a"),
        ("a//b", "must be a/b"),
        ("//a", "must be /a"),
        ("a/", "must be a"),
        (".", "is a directory"),
        ("/", "is a directory"),
        ("/etc/a:b", "must not contain a colon"),
        ("/rmctl/conf/a", "is in the job directory: use conf/a"),
        ("a" * 256, "is too long: the limit is 1024 bytes, and 255 per path component"),
    ],
)
def test_a_path_must_name_a_file_in_the_job_directory(path: str, problem: str) -> None:
    assert validation_error({path: "x"}) == f'spec.jobs[0].files: "{path}" {problem}'


@pytest.mark.parametrize(
    ("source", "field", "problem"),
    [
        (8080, "", f"{SOURCE}; got 8080; put it in quotes"),
        (["a"], "", f"{SOURCE}; got a list"),
        (None, "", f"{SOURCE}; got null"),
        ({}, "", SOURCE),
        ({"text": "a", "secret": "s", "key": "k"}, "", SOURCE),
        ({"text": "a", "blob": BLOB["blob"]}, "", SOURCE),
        ({"blob": "sha256:AB"}, ".blob", 'expected sha256: and 64 lowercase hex digits, got "sha256:AB"'),
        ({**BLOB, "fill": True}, ".fill", "requires text; blobs are written verbatim"),
        ({"secret": "s"}, "", "secret and key must be set together"),
        (
            {"secret": "s", "key": "k", "fill": True},
            ".fill",
            "requires text; secret values are written verbatim",
        ),
        ({"text": "a", "upload": True}, ".upload", "requires from"),
        ({"from": "./a"}, ".from", "only `rmctl apply`, `diff` and `plan` read files; send text instead"),
        ({"text": 5}, ".text", "expected a string, got 5; put it in quotes"),
        ("a\0b", "", "must not contain a null character"),
    ],
)
def test_a_file_has_one_source(source: Any, field: str, problem: str) -> None:
    assert validation_error({"a.conf": source}) == f"spec.jobs[0].files.a.conf{field}: {problem}"


def test_a_misspelled_file_field_gets_a_suggestion() -> None:
    expected = "unknown field spec.jobs[0].files.a.txt (did you mean text?)"
    assert validation_error({"a": {"txt": "x"}}) == expected


def test_a_path_cannot_be_both_a_file_and_a_directory() -> None:
    assert (
        validation_error({"a/b": "", "a": ""})
        == 'spec.jobs[0].files: "a" cannot be both a file and a parent directory of "a/b"'
    )


def test_a_path_can_be_inside_a_blob_unless_the_blob_is_mounted() -> None:
    parse(BundleSpec, a_bundle(a_job_entry(files={".": BLOB, "lib": BLOB, "lib/a": ""})))
    assert (
        validation_error({"/app": BLOB, "/app/conf": ""})
        == 'spec.jobs[0].files: "/app/conf" cannot be inside "/app", which is mounted read-only'
    )


def test_a_job_has_at_most_64_files() -> None:
    assert (
        validation_error({str(number): "" for number in range(65)})
        == "spec.jobs[0].files: must have at most 64 files, got 65"
    )


def test_all_files_in_a_bundle_count_against_its_size_limit() -> None:
    half = "ä" * (MAX_BUNDLE_BYTES // 4)
    BundleSpec.model_validate(a_bundle(a_job_entry("a", files={"x": half}), a_job_entry("b", files={"x": half})))
    entries = a_job_entry("a", files={"x": half}), a_job_entry("b", files={"x": f"{half}!"})
    with pytest.raises(Invalid) as caught:
        parse(BundleSpec, a_bundle(*entries))
    expected = "spec.jobs[1].files: total size is 65 KiB, but the limit is 64 KiB per bundle (256 KiB per template)"
    assert str(caught.value) == expected


def test_a_template_may_have_larger_files() -> None:
    TemplateSpec.model_validate({"files": {"x": "a" * MAX_TEMPLATE_BYTES}})
    with pytest.raises(Invalid) as caught:
        parse(TemplateSpec, {"files": {"x": "a" * (MAX_TEMPLATE_BYTES + 1)}})
    assert (
        str(caught.value)
        == "spec.files: total size is 257 KiB, but the limit is 64 KiB per bundle (256 KiB per template)"
    )


def test_only_reload_signals_are_accepted() -> None:
    assert (
        validation_error({}, reloadSignal="KILL") == 'spec.jobs[0].reloadSignal: "KILL" is not one of HUP, USR1, USR2'
    )


def test_references_are_checked_only_when_fill_is_set() -> None:
    files = {"plain": "${HOME} $${x}", "filled": {"text": "${node.address} ${param.a} $${x} ${HOME}", "fill": True}}
    spec = TemplateSpec.model_validate({"files": files})
    (error,) = new_value_errors(spec)
    assert (error.path, error.message.partition(":")[0]) == ("spec.files.filled", "unknown reference ${HOME}")


def test_the_server_substitutes_only_known_references() -> None:
    text = "at ${run.time} on ${node.address}, not $${run.time}"
    assert with_values(text, {"run.time": "noon"}) == "at noon on ${node.address}, not $${run.time}"
    assert with_values({"a": [text, 1]}, {}) == {"a": [text, 1]}


def test_ready_requires_each() -> None:
    assert validation_error({"up": {"text": "x", "ready": True}}) == (
        "spec.jobs[0].files.up.ready: requires each, which names the entry whose ready jobs are listed"
    )
