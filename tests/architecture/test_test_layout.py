"""Tests are grouped by subject, and share code only through support modules and fixtures."""

from __future__ import annotations

import re

from tests.architecture.tree import ROOT, modules, relative_path

# The formatter normalizes the layout, so a regular expression suffices. It is several times faster than parsing.
IMPORT = re.compile(r"^ *(?:from [\w.]+ )?import (?:\([^)]*\)|.*)", re.MULTILINE)


def test_no_test_module_is_imported() -> None:
    importers = [
        relative_path(path)
        for path in modules("tests", "benchmarks", "docs")
        if re.search(r"\btest_\w+", " ".join(IMPORT.findall(path.read_text())))
    ]
    assert importers == [], "move what they share to tests/support or tests/fixtures"


def test_end_to_end_and_controller_tests_are_grouped_by_subject() -> None:
    loose = [*ROOT.glob("tests/e2e/test_*.py"), *ROOT.glob("tests/unit/controllers/test_*.py")]
    assert list(map(relative_path, loose)) == []


def test_the_directories_of_the_controller_tests_mirror_the_source() -> None:
    directories = {path.parent.relative_to(ROOT / "tests" / "unit") for path in modules("tests/unit/controllers")}
    assert {directory for directory in directories if not (ROOT / directory).is_dir()} == set()
