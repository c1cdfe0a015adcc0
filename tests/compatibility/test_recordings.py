"""The recordings of two releases differ only as listed, and the comparison notices what breaks a script."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest

from rmctl.resources.version import VERSION
from tests.compatibility.releases import PREVIOUS
from tests.compatibility.transcripts.comparison import Row, compare, list_problems, read_table
from tests.compatibility.transcripts.recording import RECORDED_RELEASES, Result, Step, normalize, read_recording
from tests.compatibility.transcripts.script import HERE, NAMES, list_names, read_script

STEP = Step("Inspect", "rmctl get jobs")


@pytest.mark.parametrize(("old", "new"), list(pairwise(RECORDED_RELEASES)))
def test_two_releases_differ_exactly_as_listed(old: str, new: str) -> None:
    problems = []
    for script in map(read_script, list_names(old)):
        before, after = read_recording(old, script), read_recording(new, script)
        problems += list_problems(script.name, before, after, read_table(new))
    assert not problems, "\n".join(problems)


@pytest.mark.parametrize("version", RECORDED_RELEASES)
def test_a_release_has_recordings_of_exactly_the_scripts_that_it_can_run(version: str) -> None:
    """Otherwise, a later `Since` line would silently drop a script's comparisons."""
    assert sorted(path.stem for path in (HERE / "recordings" / version).iterdir()) == list_names(version)


@pytest.mark.parametrize("version", [*RECORDED_RELEASES[1:], VERSION])
def test_each_row_names_one_recorded_command_and_the_wrong_result(version: str) -> None:
    commands = {(name, step) for name in NAMES for step in read_recording(PREVIOUS, read_script(name))}
    for row in read_table(version):
        assert (row.script, row.step) in commands, f"stale or repeated: {row}"
        commands.remove((row.script, row.step))
        assert row.corrects or row.breaks, f"name the wrong result in `corrects`: {row}"
        assert not row.breaks or version == "0.4.0", f"a release must not break scripts: {row}"


@pytest.mark.parametrize(
    ("name", "evidence"),
    [
        ("compose", "+ db: cpus null, pids 64"),
        ("slurm", "+ the second step waited for the first"),
        ("services", 'undo bundle/event >/dev/null"\nchange = ["exit 0 -> 3"]'),
        ("volumes", '--for=delete --timeout 30s >/dev/null"\nchange = ["exit 0 -> 7"]'),
        ("services", "- stops: site/primary/worker-2"),
        ("pipes", "exit 7 -> 0"),
        ("backups", "+ files"),
        ("services", "+ job/site/primary/worker is stopping"),
        ("services", "+ 1 job is still running."),
    ],
    ids="limits steps undo retired-volume scale idle-stdin retention stop-now stop-advice".split(),
)
def test_the_breaks_of_0_4_0_would_have_failed_the_replay(name: str, evidence: str) -> None:
    old, new = (read_recording(version, read_script(name)) for version in ("0.3.0", "0.4.0"))
    assert evidence in "".join(list_problems(name, old, new, []))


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
    with pytest.raises(AssertionError, match=f"run ./dev transcripts {PREVIOUS} services"):
        read_recording(PREVIOUS, script._replace(sections={**script.sections, "More": ["true\n"]}))
