"""Expansion of a job's files: template and entry files are merged, and digests replace their contents."""

from __future__ import annotations

from typing import Any

import pytest

from rmctl.controllers.workloads.expansion.bundle_jobs import ExpectedJob, expand, run_fingerprint
from rmctl.resources.canonical_json import digest_of
from rmctl.resources.kinds.bundle import BundleSpec
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.kinds.template import TemplateSpec
from rmctl.resources.validation import Invalid
from tests.support.builders import a_bundle, a_job_entry


def expanded(template: dict[str, Any] | None = None, **fields: Any) -> ExpectedJob:
    templates = {} if template is None else {"t": TemplateSpec.model_validate(template)}
    named = {} if template is None else {"template": "t"}
    bundle = BundleSpec.model_validate(a_bundle(a_job_entry(**named, **fields)))
    (job,) = expand("b", bundle, templates)
    return job


def spec(**fields: Any) -> JobSpec:
    return expanded(**fields).spec


def problem(template: dict[str, Any] | None = None, **fields: Any) -> str:
    with pytest.raises(Invalid) as caught:
        expanded(template, **fields)
    return str(caught.value)


def test_an_entry_overrides_the_files_of_its_template_by_name() -> None:
    template = {"files": {"a": "shared", "b": {"text": "${param.x}", "fill": True}}}
    job = expanded(template, files={"a": "own", "c": {"secret": "s", "key": "k"}})
    assert job.document["files"] == {
        "a": {"digest": digest_of("own"), "bytes": 3},
        "b": {"digest": digest_of("${param.x}"), "bytes": 10, "fill": True, "template": "t"},
        "c": {"secret": "s", "key": "k"},
    }
    assert {digest: job.texts[digest] for digest in (digest_of("own"), digest_of("${param.x}"))} == {
        digest_of("own"): "own",
        digest_of("${param.x}"): "${param.x}",
    }
    assert [field for field, _ in job.spec.secret_keys()] == ["files.c"]
    assert [(field, text) for field, text in job.texts_with_references() if field.startswith("files")] == [
        ("files.b", "${param.x}")
    ]


def test_template_and_entry_files_must_not_conflict() -> None:
    message = 'spec.jobs[0].files: "a" cannot be both a file and a parent directory of "a/b"'
    assert problem({"files": {"a": ""}}, files={"a/b": ""}) == message


def test_an_absolute_path_needs_an_image() -> None:
    message = '"/etc/a" must be relative to the job directory; an absolute path requires an image'
    assert problem(files={"/etc/a": ""}) == f"spec.jobs[0].files: {message}"
    assert list(spec(files={"/etc/a": ""}, image="nginx:1").files) == ["/etc/a"]


def test_a_file_cannot_replace_a_volume() -> None:
    message = 'spec.jobs[0].files: "/data" is already a container volume'
    assert problem(files={"/data": ""}, image="nginx:1", container={"volumes": {"/data": "data"}}) == message


@pytest.mark.parametrize(
    ("before", "after", "restarts"),
    [
        ({"files": {"a": "1"}}, {"files": {"a": "2"}}, True),
        ({}, {"files": {"a": "1"}}, True),
        ({"files": {"a": "1"}}, {"files": {"a": {"text": "1"}}}, False),
        ({"files": {"a": "1"}}, {"files": {"a": {"text": "1", "fill": True}}}, True),
        ({"files": {"a": "1"}, "reloadSignal": "HUP"}, {"files": {"a": "2"}, "reloadSignal": "HUP"}, False),
        ({"reloadSignal": "HUP"}, {"files": {"a": "2"}, "reloadSignal": "HUP"}, False),
        ({"files": {"a": "1"}, "reloadSignal": "HUP"}, {"files": {"a": "1"}, "reloadSignal": "USR1"}, False),
        ({"reloadSignal": "HUP"}, {"files": {"a": {"secret": "s", "key": "k"}}, "reloadSignal": "HUP"}, True),
    ],
)
def test_a_changed_file_restarts_unless_a_signal_reloads_it(
    before: dict[str, Any], after: dict[str, Any], *, restarts: bool
) -> None:
    assert (run_fingerprint(spec(**before)) != run_fingerprint(spec(**after))) == restarts


def test_adding_a_mount_restarts_the_container() -> None:
    image = {"image": "nginx:1", "reloadSignal": "HUP"}
    single, changed, two = (spec(files=files, **image) for files in ({"/a": "1"}, {"/a": "2"}, {"/a": "1", "/b": "1"}))
    assert run_fingerprint(single) == run_fingerprint(changed)
    assert run_fingerprint(single) != run_fingerprint(two)


def test_moving_a_file_to_a_template_keeps_the_run_fingerprint() -> None:
    shared = expanded({"files": {"a": "1"}}).spec
    own = expanded({}, files={"a": "1"}).spec
    assert run_fingerprint(shared) == run_fingerprint(own)
