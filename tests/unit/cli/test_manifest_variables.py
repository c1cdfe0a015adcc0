"""`${var.NAME}` in manifests, and the files in a directory that belong to a job."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from rmctl.cli.errors import BadManifest, UsageError
from rmctl.cli.manifests.documents import load
from rmctl.cli.manifests.variables import parse_flags
from rmctl.resources.documents.variables import substitute


def bundle(name="a", **entry):
    spec = {"jobs": [{"jobName": "web", **entry}]}
    return json.dumps({"apiVersion": "rmctl/v1", "kind": "bundle", "metadata": {"name": name}, "spec": spec})


@pytest.fixture
def read(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def read(files, variables=None):
        for name, text in files.items():
            Path("d", name).parent.mkdir(parents=True, exist_ok=True)
            Path("d", name).write_text(text)
        loaded = load(["d"], recursive=True, prunes=True, variables=variables)
        return {each.name: each.document["spec"]["jobs"][0] for each in loaded}

    return read


@pytest.mark.parametrize(
    ("text", "value"),
    [("3", 3), ("0.5", 0.5), ("true", True), ('"3"', "3"), *((s, s) for s in ("1.10", "007", "", "a=b", "NaN", "[1]"))],
)
def test_a_flag_is_a_number_or_a_boolean_only_if_it_reads_back_as_written(text, value):
    (parsed,) = parse_flags([f"x={text}"]).values()
    assert (parsed, type(parsed)) == (value, type(value))


def test_the_variables_of_a_sync_stay_as_written(tmp_path, capsys):
    variables = "{tag: 1.10, pin: 0123, count: 3, cpu: 0.5, debug: true, host: a}"
    path = tmp_path / "sync.yaml"
    path.write_text(
        f"{{apiVersion: rmctl/v1, kind: git-sync, metadata: {{name: s}}, spec: {{variables: {variables}}}}}"
    )
    (sync,) = load([str(path)])
    expected = {"tag": "1.10", "pin": "0123", "count": 3, "cpu": 0.5, "debug": True, "host": "a"}
    assert sync.document["spec"]["variables"] == expected
    assert capsys.readouterr().err == ""


@pytest.mark.parametrize("flag", ["x", "=1", "a.b=1"])
def test_a_malformed_flag_is_refused(flag):
    with pytest.raises(UsageError, match="expected NAME=VALUE"):
        parse_flags([flag])


def test_only_unescaped_variables_in_values_are_substituted_and_only_once():
    spec = {"${var.n}": ["${var.n}", "${var.n}x${var.on}", "$${var.n}", "${port}", "${var.nested}"]}
    assert substitute(spec, {"n": 3, "on": True, "nested": "${var.n}"}) == {
        "${var.n}": [3, "3xtrue", "$${var.n}", "${port}", "${var.n}"]
    }


def test_nothing_is_substituted_without_variables(read):
    assert read({"a.json": bundle(files={"main.tf": "${var.n}"})})["a"]["files"] == {"main.tf": "${var.n}"}


def test_a_name_and_the_text_of_a_from_file_stay_as_they_are(read):
    files = {"a.json": bundle("${var.n}", files={"c": {"from": "${var.n}.yaml"}}), "x.yaml": "n: ${var.n}"}
    assert read(files, {"n": "x"}) == {"${var.n}": {"jobName": "web", "files": {"c": "n: ${var.n}"}}}


@pytest.mark.parametrize("text", ["a: 1", "", "{{", "services: {web: {}}", "apiVersion: v1\nkind: Pod"])
@pytest.mark.parametrize("local", ["conf/app.yaml", "conf"])
def test_a_file_that_a_manifest_names_is_no_manifest(read, text, local):
    assert list(read({"z.json": bundle(files={"c": {"from": local}}), "conf/app.yaml": text})) == ["a"]


def test_a_manifest_that_a_job_also_gets_as_a_file_is_still_read_even_if_damaged(read):
    assert list(read({"a.json": bundle(files={"b": {"from": "b.json"}}), "b.json": bundle("b")})) == ["a", "b"]
    with pytest.raises(BadManifest, match=r"b\.json"):
        read({"b.json": bundle("b")[:-1]})


def test_a_job_that_gets_the_whole_directory_excuses_no_file(read):
    with pytest.raises(BadManifest, match=r'd/b\.yaml:1:1: is not a manifest; move it out of "d"'):
        read({"a.json": bundle(files={"all": {"from": "."}}), "b.yaml": "spec: {}"})
