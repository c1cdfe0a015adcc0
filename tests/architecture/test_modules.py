"""Every module starts with a one-sentence docstring summary."""

from __future__ import annotations

import ast
import re
import tokenize
from pathlib import Path

import pytest

from tests.architecture.tree import PACKAGES, modules, relative_path

ALL_MODULES = modules(*PACKAGES, "migrations", "tests", "benchmarks")


def docstring(path: Path) -> str:
    with path.open("rb") as file:
        skipped = (tokenize.ENCODING, tokenize.COMMENT, tokenize.NL)
        first = next(token for token in tokenize.tokenize(file.readline) if token.type not in skipped)
    return ast.literal_eval(first.string).strip() if first.type == tokenize.STRING else ""


@pytest.mark.parametrize("path", ALL_MODULES, ids=relative_path)
def test_a_module_opens_with_one_sentence(path: Path) -> None:
    opening = (docstring(path)).split("\n\n")[0].replace("\n", " ")
    assert opening.endswith((".", "?"))
    assert not re.search(r"[.?!] [A-Z]", opening)
