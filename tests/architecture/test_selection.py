"""Which tests `./dev test` selects, and how it reports the deselected ones."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.architecture.tree import ROOT, modules
from tests.support.programs import PROGRAMS

UNIT = """\
import pytest
def test_plain(): pass
@pytest.mark.slow
def test_slow(): pass
@pytest.mark.needs("promtool")
def test_with_program(): pass
@pytest.mark.night
def test_at_night(): pass
"""
END_TO_END = """\
import pytest
def test_story(): pass
@pytest.mark.slow
@pytest.mark.parametrize("number", [1, 10])
def test_main_path(number): pass
"""
DEFAULT_LIST = "# a comment\n\ntests/unit\ntests/e2e/test_stories.py::test_main_path[1]\n"


def run(directory: Path, *arguments: str, default_list: str = DEFAULT_LIST) -> tuple[dict[str, str], str]:
    """Run pytest with an empty PATH, and return each test's outcome and the output."""
    files = {
        "pytest.ini": "",
        "tests/default.txt": default_list,
        "tests/unit/test_unit.py": UNIT,
        "tests/unit_other/test_edge_cases.py": "open('imported', 'w').close()\ndef test_edge_case(): pass\n",
        "tests/e2e/test_stories.py": END_TO_END,
    }
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    command = [sys.executable, "-P", "-m", "pytest", "-p", "tests.support.selection", "-rA", *arguments]
    environment = {**os.environ, "PATH": "", "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    outcomes = re.findall(r"^([A-Z]+) \S+::test_(\S+)", result.stdout, re.MULTILINE)
    return {name: outcome for outcome, name in outcomes}, result.stdout + result.stderr


def test_the_default_run_imports_only_the_listed_files_and_says_how_to_run_the_rest(tmp_path):
    outcomes, out = run(tmp_path, "-p", "xdist.plugin", "-n", "1")
    assert outcomes == {"plain": "PASSED", "main_path[1]": "PASSED"}
    assert not (tmp_path / "imported").exists()
    assert "It left out 1 of 3 test files" in out
    assert "./dev test --remaining" in out


def test_remaining_runs_the_other_tests_and_fails_on_a_missing_program(tmp_path):
    outcomes, out = run(tmp_path, "--remaining")
    passed = dict.fromkeys(("slow", "story", "edge_case", "main_path[10]"), "PASSED")
    assert outcomes == passed | {"with_program": "ERROR"}
    assert "this test needs promtool" in out


def test_a_list_of_files_narrows_the_selection(tmp_path):
    (tmp_path / "files").write_text("tests/unit_other/test_edge_cases.py\n")
    outcomes, _ = run(tmp_path, "--remaining", "--files-from=files")
    assert outcomes == {"edge_case": "PASSED"}


def test_a_directory_runs_its_quick_tests_whether_or_not_they_are_listed(tmp_path):
    outcomes, out = run(tmp_path, "-p", "xdist.plugin", "-n", "1", "tests/unit", "tests/unit_other")
    assert outcomes == {"plain": "PASSED", "edge_case": "PASSED"}
    assert "Left out 3 tests" in out


def test_an_entry_that_matches_no_test_is_an_error(tmp_path):
    _, out = run(tmp_path, "--remaining", "--collect-only", default_list="tests/unit/test_unit.py::test_renamed\n")
    assert "tests/default.txt: tests/unit/test_unit.py::test_renamed matches no test" in out


@pytest.mark.parametrize(
    ("argument", "expected"),
    [
        ("--all", "at_night edge_case main_path[10] main_path[1] plain slow story with_program"),
        ("tests/unit/test_unit.py", "at_night plain slow with_program"),
    ],
)
def test_nothing_is_deselected_with_all_or_an_explicit_file(tmp_path, argument, expected):
    outcomes, out = run(tmp_path, argument)
    assert sorted(outcomes) == expected.split()
    assert "left out" not in out.lower()


def test_setup_installs_every_program_that_a_test_needs():
    calls = (call for path in modules("tests") for call in re.findall(r"mark\.needs\(([^)]*)\)", path.read_text()))
    needed = {name for call in calls for name in re.findall(r'"([^"]+)"', call)}
    assert needed - {"root", "user-namespaces"} <= set(PROGRAMS)
