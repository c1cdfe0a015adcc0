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
@pytest.mark.quick
def test_main_path(): pass
"""


def run(directory: Path, *arguments: str) -> tuple[dict[str, str], str]:
    """Run pytest with an empty PATH, and return each test's outcome and the output."""
    (directory / "e2e" / "jobs").mkdir(parents=True)
    (directory / "test_unit.py").write_text(UNIT)
    (directory / "e2e" / "jobs" / "test_stories.py").write_text(END_TO_END)
    command = [sys.executable, "-m", "pytest", "-p", "tests.support.selection", "-rA", *arguments]
    environment = {**os.environ, "PATH": "", "PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    out = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False).stdout
    return {name: outcome for outcome, name in re.findall(r"^([A-Z]+) \S+::test_(\w+)", out, re.MULTILINE)}, out


def test_the_default_run_reports_the_number_of_deselected_tests(tmp_path):
    outcomes, out = run(tmp_path, "-p", "xdist.plugin", "-n", "1")
    assert outcomes == {"plain": "PASSED", "main_path": "PASSED"}
    assert "Left out 4 tests: 3 are slow, and 1 need" in out
    assert "./dev test --all" in out


def test_remaining_runs_the_other_tests_and_fails_on_a_missing_program(tmp_path):
    outcomes, out = run(tmp_path, "--remaining")
    assert outcomes == {"slow": "PASSED", "story": "PASSED", "with_program": "ERROR"}
    assert "this test needs promtool" in out


def test_a_list_of_files_narrows_the_selection(tmp_path):
    (tmp_path / "files").write_text("e2e/jobs/test_stories.py\n")
    outcomes, _ = run(tmp_path, "--remaining", "--files-from=files")
    assert outcomes == {"story": "PASSED"}


@pytest.mark.parametrize(
    ("argument", "expected"),
    [
        ("--all", "at_night main_path plain slow story with_program"),
        ("test_unit.py", "at_night plain slow with_program"),
    ],
)
def test_nothing_is_deselected_with_all_or_an_explicit_file(tmp_path, argument, expected):
    outcomes, out = run(tmp_path, argument)
    assert (sorted(outcomes), "Left out" in out) == (expected.split(), False)


def test_setup_installs_every_program_that_a_test_needs():
    calls = (call for path in modules("tests") for call in re.findall(r"mark\.needs\(([^)]*)\)", path.read_text()))
    needed = {name for call in calls for name in re.findall(r'"([^"]+)"', call)}
    assert needed - {"root", "user-namespaces"} <= set(PROGRAMS)
