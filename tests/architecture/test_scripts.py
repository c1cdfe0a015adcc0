"""The scripts at the root, and what no file of the repository may contain."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest

from tests.architecture.tree import ROOT, files, shown


def text(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def test_the_readme_names_the_demo_and_the_tests() -> None:
    assert {"./dev demo", "./dev test"} <= set(re.findall(r"\./dev \w+", text("README.md")))


def test_ci_runs_the_verbs_of_dev() -> None:
    assert set(re.findall(r"\./dev (\w+)", text(".ci/run"))) == {"setup", "check", "test", "docs", "sim"}


@pytest.mark.parametrize("script", ["dev", ".ci/run"])
def test_scripts_can_be_run(script: str) -> None:
    assert os.access(ROOT / script, os.X_OK)


@pytest.mark.parametrize("arguments", [[], ["frobnicate"], ["--help"]])
def test_an_unknown_verb_gets_the_usage(arguments: list[str]) -> None:
    """Before anything is installed, and every verb is in it."""
    ran = subprocess.run([str(ROOT / "dev"), *arguments], capture_output=True, text=True, check=False)
    told = re.findall(r"^  (\w+)", ran.stderr, re.MULTILINE)
    every = "bench check crash defects demo docs failover fuzz golden mutants night overload"
    every += " rmctl screenshot setup sim soak test"
    assert (ran.returncode, ran.stdout, sorted(told)) == (64, "", every.split())


def test_the_tree_names_no_registry_and_no_machine() -> None:
    """Neither the host of a package registry nor where somebody's checkout lies."""
    hosts = re.compile(r"(?:pypi|pythonhosted|npmjs|debian)\.(?:org|com|net)", re.IGNORECASE)
    places = [f"{place}/" for place in (ROOT, Path.home()) if len(place.parts) > 1]
    guilty = set()
    for path in files():
        content = path.read_bytes().decode("utf-8", errors="replace")
        if hosts.search(content) or any(place in content for place in places):
            guilty.add(shown(path))
    assert guilty == set()
