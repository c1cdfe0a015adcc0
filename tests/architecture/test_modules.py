"""How a module looks before one reads what it does."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from tests.architecture.tree import PACKAGES, modules, parsed, shown

EVERY = modules(*PACKAGES, "migrations", "tests", "benchmarks")


@pytest.mark.parametrize("path", EVERY, ids=shown)
def test_a_module_opens_with_one_sentence(path: Path) -> None:
    """The first line says what the module is, and ends there."""
    opening = (ast.get_docstring(parsed(path)) or "").split("\n\n")[0].replace("\n", " ")
    assert opening.endswith((".", "?"))
    assert not re.search(r"[.?!] [A-Z]", opening)


def test_imports_are_absolute() -> None:
    relative = {
        shown(path)
        for path in EVERY
        for node in ast.walk(parsed(path))
        if isinstance(node, ast.ImportFrom) and node.level > 0
    }
    assert relative == set()
