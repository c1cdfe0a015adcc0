"""The loader agrees with the recorded output of `docker-compose config`, however the files are saved."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest

from tests.compose.cases import ANSWERS, HOME, Case, read_cases
from tests.compose.oracle import from_loader

CASES = read_cases()
EXPECTED = json.loads(ANSWERS.read_text(encoding="utf-8"))
SAVED_AS: dict[str, Callable[[str], bytes]] = {
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "CR": lambda text: text.replace("\n", "\r").encode(),
    "BOM": lambda text: text.encode("utf-8-sig"),
    "no final newline": lambda text: text.removesuffix("\n").encode(),
    "comments and blank lines": lambda text: f"# größe\n\n{text}\n\n# end".encode(),
}


def result(case: Case) -> Any:
    project = case.load().project
    return project and from_loader(project, HOME)


@pytest.mark.parametrize("name", CASES)
def test_the_loader_agrees_with_compose(name: str) -> None:
    assert result(CASES[name]) == EXPECTED[name]


@pytest.mark.parametrize("form", SAVED_AS)
@pytest.mark.parametrize("name", ["env file syntax", "raw and optional env files", "commands", "extends"])
def test_the_encoding_and_line_endings_make_no_difference(name: str, form: str) -> None:
    files = CASES[name].files
    saved = {path: content if path == "shell" else SAVED_AS[form](content.decode()) for path, content in files.items()}
    assert result(Case(saved)) == EXPECTED[name]
