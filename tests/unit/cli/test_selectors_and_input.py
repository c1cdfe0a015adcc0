"""Selectors for `delete` and `logs`, empty manifests, custom resource keys in errors, and output encoding."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from rmctl.cli.errors import BadManifest
from rmctl.cli.manifests.documents import load
from rmctl.resources.names import to_wire_name
from tests.support.cli_objects import a_bundle, a_job, all_kinds
from tests.support.cli_runs import CliResult, Rmctl
from tests.support.fake_api import FakeApi, Response, status

READY = ("True", "Running", "is running")
KEY = "acme/site#12"


def test_delete_takes_a_selector(api: FakeApi, rmctl: Rmctl) -> None:
    """Another client deletes `c` concurrently."""
    api.lists("bundles", *(a_bundle(name, READY) for name in "bac"))
    for name in "ab":
        api.on(f"DELETE bundles/{name}", Response({}))
    result = rmctl("delete", "bundles", "-l", "sweep=lr", "--no-wait", "-o", "name")
    assert result == CliResult(0, "bundle/a\nbundle/b\n", "")
    assert api.sent("GET", "bundles")[0].query == {"labelSelector": "sweep=lr"}


def test_a_selector_that_matches_nothing_is_not_an_error(api: FakeApi, rmctl: Rmctl) -> None:
    api.lists("bundles")
    assert rmctl("delete", "bundles", "-l", "a=b") == CliResult(0, "", "no bundles match a=b in project default\n")


@pytest.mark.parametrize(
    ("args", "problem"),
    [
        (["delete", "bundles", "-l", " "], "-l: the selector is empty"),
        (["delete", "bundle/a", "-l", "a=b"], "a selector cannot be combined with a name"),
        (["delete", "-l", "a=b"], "-l requires a kind"),
        (["delete", "-f", "a.yaml", "-l", "a=b"], "-l and -f cannot be combined"),
        (["logs", "a/web", "-l", "a=b"], "either JOB or -l SELECTOR is required"),
        (["logs"], "either JOB or -l SELECTOR is required"),
    ],
)
def test_an_ambiguous_selection_sends_nothing(api: FakeApi, rmctl: Rmctl, args: list[str], problem: str) -> None:
    result = rmctl(*args)
    assert (result.code, result.err.startswith(f"rmctl: error: {problem}"), api.requests) == (2, True, [])


@pytest.mark.parametrize("flags", [[], ["-f"], ["--since", "1h"]])
def test_logs_with_a_selector_prefixes_each_line_with_its_job(api: FakeApi, rmctl: Rmctl, flags: list[str]) -> None:
    api.lists("jobs", a_job("a/primary/web", READY), a_job("b/primary/web", READY), a_job("b/backup/web", READY))
    api.on("GET jobs/a.primary.web/log", Response("one\ntwo\n"))
    api.on("GET jobs/b.primary.web/log", Response("no newline"))
    result = rmctl("logs", "-l", "team=web", "--role", "primary", *flags)
    lines = ["[a/primary/web] one\n", "[a/primary/web] two\n", "[b/primary/web] no newline\n"]
    assert (result.code, sorted(result.out.splitlines(keepends=True)), result.err) == (0, lines, "")


def test_logs_warns_if_since_was_not_applied(api: FakeApi, rmctl: Rmctl) -> None:
    api.on("GET jobs/a.primary.web/log", Response("one\n", headers={"Rmctl-Log-Untimed": "true"}))
    assert rmctl("logs", "a/web", "--since", "5s").err.startswith("rmctl: warning: --since was ignored")


@pytest.mark.parametrize("flag", ["--no-ignore-not-found", "--ignore-not-found=false"])
def test_ignore_not_found_can_be_turned_off(rmctl: Rmctl, flag: str) -> None:
    assert rmctl("delete", "bundle/a", "--ignore-not-found", flag).code == 3


def test_empty_files_are_skipped_unless_all_files_are_empty(tmp_path: Path) -> None:
    for name, text in {"a.yaml": "# kind: bundle\n", "b.yaml": "---\n# Source: b\n---\n", "c.json": ""}.items():
        (tmp_path / name).write_text(text)
    with pytest.raises(BadManifest) as raised:
        load([str(tmp_path)])
    assert raised.value.lines() == [f"{tmp_path}: empty manifest"]
    (tmp_path / "d.yaml").write_text("kind: pool\nmetadata: {name: local}\n")
    assert [manifest.name for manifest in load([str(tmp_path)])] == ["local"]


def test_errors_name_a_custom_resource_by_its_key(api: FakeApi, rmctl: Rmctl, tmp_path: Path) -> None:
    api.on("GET /apis/rmctl/v1", all_kinds({"name": "notes", "singularName": "note"}))
    rejection = status(422, "Invalid", f'note "{to_wire_name(KEY)}": no definition')
    api.on("POST batch", rejection)
    api.on(f"GET namespaces/default/notes/{to_wire_name(KEY)}", rejection)
    (tmp_path / "note.yaml").write_text(f"kind: note\nmetadata: {{name: '{KEY}'}}\n")
    errors = {
        rmctl("get", "note", KEY).err,
        rmctl("get", f"note/{KEY}").err,
        rmctl("apply", "-f", str(tmp_path / "note.yaml")).err,
    }
    assert errors == {f'rmctl: error: (Invalid) note "{KEY}": no definition\n'}


@pytest.mark.parametrize("form", ["yaml", "json", "jsonpath={.metadata.annotations.owner}"])
def test_machine_readable_output_is_utf8_in_any_locale(api: FakeApi, form: str) -> None:
    bundle = a_bundle("a", READY)
    bundle["metadata"]["annotations"] = {"owner": "Zoë 日"}
    api.lists("bundles", bundle)
    line = [sys.executable, "-m", "rmctl", "--server", api.address, "get", "bundle/a", "-o", form]
    ascii_locale = {**os.environ, "LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    assert "Zoë 日".encode() in subprocess.run(line, env=ascii_locale, capture_output=True, check=True).stdout
