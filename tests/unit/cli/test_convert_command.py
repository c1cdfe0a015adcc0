"""`rmctl convert` prints a bundle that `apply` accepts, and never a secret's value."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from rmctl.cli.manifests.documents import load
from tests.architecture.tree import ROOT
from tests.support.cli_runs import Rmctl

AMBIGUOUS = [
    "no",
    "null",
    "1e3",
    "0x1F",
    "010",
    "1_000",
    "a: b",
    "a, b",
    "#a",
    "{a}",
    "a?",
    " a",
    "a\nb",
    "\x1b[0m",
    "é",
]


def test_the_example_converts_without_warnings(rmctl: Rmctl, golden: Callable[[str, str], None]) -> None:
    directory = ROOT / "examples" / "12-compose"
    result = rmctl("convert", str(directory / "compose.yaml"))
    assert result.code == 0
    golden("cli/convert.txt", result.out + result.err.replace(str(directory), "DIRECTORY"))


def test_the_printed_bundle_reads_back_unchanged(rmctl: Rmctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    services = {
        f"s{index}": {"image": "app", "command": ["run", text], "environment": {"A": text, "TOKEN": "correct-horse"}}
        for index, text in enumerate(AMBIGUOUS)
    }
    Path("docker-compose.yml").write_text(json.dumps({"services": services}), encoding="utf-8")
    flags = ("--name", "my_shop", "--pool", "edge", "-p", "team")
    result = rmctl("convert", *flags)
    assert "correct-horse" not in result.out + result.err
    Path("bundle.yaml").write_text(result.out, encoding="utf-8")
    (manifest,) = load(["bundle.yaml"])
    assert manifest.document == json.loads(rmctl("convert", *flags, "-o", "json").out)
    assert (manifest.name, manifest.project, manifest.document["spec"]["pool"]) == ("my-shop", "team", "edge")
    assert [job["env"]["A"] for job in manifest.document["spec"]["jobs"]] == AMBIGUOUS
    assert rmctl("validate", "-f", "bundle.yaml").code == 0


def test_a_rejected_project_prints_no_bundle(rmctl: Rmctl, tmp_path: Path) -> None:
    path = tmp_path / "compose.yaml"
    path.write_text("services:\n  web:\n    build: .\n", encoding="utf-8")
    result = rmctl("convert", "-f", str(path))
    assert (result.code, result.out) == (2, "")
    assert "compose.yaml:3: services.web.build: needs `rmctl apply --build`" in result.err


def test_a_renamed_service_and_an_unknown_profile_draw_warnings(
    rmctl: Rmctl, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("compose.yaml").write_text("services:\n  db_migrate: {image: app, profiles: [tools, debug]}", encoding="utf-8")
    result = rmctl("convert", "--profile", "debgu", "--profile", "tools")
    assert result.code == 0
    assert [line.partition("warning: ")[2] for line in result.err.splitlines()] == [
        'compose.yaml: no service has the profile "debgu"; the project\'s profiles are "debug", "tools"',
        'compose.yaml:2: services.db_migrate: becomes the job "db-migrate"; use that name in rmctl commands',
    ]
