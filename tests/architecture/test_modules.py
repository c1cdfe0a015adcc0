"""Every module starts with a one-sentence docstring summary, and belongs to a package."""

from __future__ import annotations

import ast
import re
import tokenize
from pathlib import Path

from tests.architecture.tree import PACKAGES, ROOT, modules, relative_path

MAX_LOOSE_CONTROLLER_MODULES = 5


def docstring(path: Path) -> str:
    with path.open("rb") as file:
        skipped = (tokenize.ENCODING, tokenize.COMMENT, tokenize.NL)
        first = next(token for token in tokenize.tokenize(file.readline) if token.type not in skipped)
    return ast.literal_eval(first.string).strip() if first.type == tokenize.STRING else ""


def opens_with_one_sentence(path: Path) -> bool:
    opening = docstring(path).split("\n\n")[0].replace("\n", " ")
    return opening.endswith((".", "?")) and not re.search(r"[.?!] [A-Z]", opening)


def test_every_module_opens_with_one_sentence() -> None:
    paths = modules(*PACKAGES, "migrations", "tests", "benchmarks")
    assert [relative_path(path) for path in paths if not opens_with_one_sentence(path)] == []


def test_few_modules_are_directly_in_controllers() -> None:
    """Code that several kinds share belongs in one of the packages on the architecture page."""
    loose = sorted(path.name for path in (ROOT / "controllers").glob("*.py"))
    assert len(loose) <= MAX_LOOSE_CONTROLLER_MODULES, f"move one of {loose} into a package"
