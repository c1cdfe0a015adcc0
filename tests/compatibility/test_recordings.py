"""Every accepted difference from the recordings is explained, and the comparison notices what breaks a script."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.architecture.tree import ROOT
from tests.compatibility.transcripts.comparison import Row, compare, list_problems, read_table
from tests.compatibility.transcripts.recording import Result, Step, normalize, read_recording
from tests.compatibility.transcripts.script import HERE, NAMES, read_script

STEP = Step("Inspect", "rmctl get jobs")


def test_every_recording_has_a_script() -> None:
    assert sorted(path.stem for path in (HERE / "recordings").iterdir()) == NAMES


def test_each_row_names_one_recorded_command_and_the_wrong_result_or_the_upgrade_step() -> None:
    commands = {(name, step) for name in NAMES for step in read_recording(read_script(name))}
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text().split())
    for row in read_table():
        assert (row.script, row.step) in commands, f"stale or repeated: {row}"
        commands.remove((row.script, row.step))
        assert row.corrects or row.breaks, f"name the wrong result in `corrects`: {row}"
        assert row.breaks in changelog, f"the changelog lacks this step: {row}"


@pytest.mark.parametrize(
    ("old", "new", "change"),
    [
        ('{"a": [{"b": 1}]}', '{"c": 2, "a": [{"b": 1, "d": 3}]}', []),
        ('{"conditions": [{"type": "A"}]}', '{"conditions": [{"type": "B"}, {"type": "A"}]}', []),
        ('{"pid": 1, "at": "2031-06-14T09:00:00Z"}', '{"pid": 2, "at": "2031-06-14T09:00:01.5Z"}', []),
        ('{"conditions": [{"type": "A"}]}', '{"conditions": []}', ['.conditions.A: {"type": "A"} -> removed']),
        ('{"a": [{"b": 1}]}', '{"a": [{"b": true}]}', [".a[0].b: 1 -> true"]),
        ('{"a": null}', "{}", [".a: null -> removed"]),
        ('{"a": [1]}', '{"a": [1, 2]}', [".a: [1] -> [1, 2]"]),
        ('{"pid": 1}', '{"pid": "1"}', ['.pid: "<number>" -> "<string>"']),
        ("{}\n", "note\n{}\n", ["+ note"]),
        ("a\nb\n", "b\na\n", ["+ b", "- b"]),
        ("a\n", "a", ["- a", "+ a<no newline>"]),
    ],
)
def test_only_added_fields_and_volatile_values_may_differ(old: str, new: str, change: list[str]) -> None:
    before, after = ({STEP: Result(0, normalize(out, Path("/data")))} for out in (old, new))
    assert compare(before, after).get(STEP, []) == change


@pytest.mark.parametrize(
    ("code", "headings"),
    [(0, []), (3, ["# This row is stale:"]), (7, ["# This difference is not listed:", "# This row is stale:"])],
)
def test_a_row_accepts_only_its_own_difference(code: int, headings: list[str]) -> None:
    table = [Row("services", *STEP, ["exit 3 -> 0"], corrects="It failed.")]
    problems = list_problems("services", {STEP: Result(3, "")}, {STEP: Result(code, "")}, table)
    assert [problem.splitlines()[0] for problem in problems] == headings


def test_a_changed_script_must_be_recorded_again() -> None:
    script = read_script("services")
    with pytest.raises(AssertionError, match=r"run \./dev update transcripts services"):
        read_recording(script._replace(sections={**script.sections, "More": ["true\n"]}))
