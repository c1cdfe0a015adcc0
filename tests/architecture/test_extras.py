"""One function words every hint about an extra, and nothing recommends the unrelated distribution `rmctl`."""

from __future__ import annotations

import re
from typing import get_args

import pytest

from rmctl.resources.extras import Extra, install_hint
from tests.architecture.tree import PACKAGES, ROOT, files, project, relative_path

EXTRAS = sorted(name for name, packages in project()["project"]["optional-dependencies"].items() if packages)
"""An empty extra exists only so that commands that name it still work."""
NAME = rf"(?:{'|'.join(EXTRAS)}|\{{[^}}]*\}})"
HINT = re.compile(
    rf"\b(?:pip[x3]?|uv tool) (?:install|inject)\b|(?:\brmctl|-fleet|['\" ]\.)\[{NAME}[],]|{NAME}\\?[`'\"] extra\b"
    rf"|\b(?:{'|'.join(EXTRAS)}) extra\b"
)
STRANGER = re.compile(
    r"\b(?:pip[x3]?|uv tool|uv) (?:install|inject|upgrade|download|add|run) (?:-\S+ )*['\"]?rmctl(?![\w/-])|\brmctl\[\w"
)
INSTALL_PAGE = (ROOT / "docs/install.md").read_text()


def matches(pattern, paths):
    return [
        f"{relative_path(path)}: {line.strip()}"
        for path in paths
        if path.suffix in (".py", ".md", ".html", ".yaml", ".toml", ".sh", ".service")
        for line in path.read_text().splitlines()
        if ("install" in line or "extra" in line or "[" in line) and pattern.search(line)
    ]


def test_no_other_source_words_a_hint_about_an_extra():
    allowed = (
        "resources/extras.py: ",
        "controllers/cloud/boot_script.py: pip_install() {",
        'api/http/middleware.py: "run `git pull && pipx install --force .`',
    )
    hints = matches(HINT, (path for package in PACKAGES for path in files(ROOT / package)))
    assert [line for line in hints if not line.startswith(allowed)] == []


def test_only_the_warning_names_the_unrelated_distribution():
    paths = [*(path for name in (*PACKAGES, "docs", "examples") for path in files(ROOT / name)), *ROOT.glob("*.md")]
    assert matches(STRANGER, paths) == [
        "docs/install.md: **Do not run `pip install rmctl`:** on PyPI, that name belongs to an unrelated project."
    ]


@pytest.mark.parametrize(
    "text", ["pip install 'rmctl[acme]'", "pipx install --force rmctl", 'uv tool install "rmctl[aws,oci]"']
)
def test_both_checks_recognize_advice_for_the_unrelated_distribution(text):
    assert (bool(HINT.search(text)), bool(STRANGER.search(text))) == (True, True)


def test_every_extra_has_a_hint_and_a_row_in_the_manual():
    section = INSTALL_PAGE.partition("## Extras")[2].partition("\n## ")[0]
    documented = re.findall(r"`(\w+)`", " ".join(re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)))
    assert sorted(get_args(Extra)) == sorted(documented) == EXTRAS


def test_the_hint_gives_the_commands_of_the_manual():
    commands = re.findall(r"`([^`]* install [^`]*)`", install_hint("acme"))
    assert [command.replace("acme", "github,postgres") in INSTALL_PAGE for command in commands] == [True, True]
