"""`./dev trace` reports every changed decision, response and output, and ignores changes of names and layout."""

from __future__ import annotations

import io
import re
import subprocess
import time
from collections.abc import Iterator
from dataclasses import make_dataclass
from pathlib import Path
from zipfile import ZipFile

import httpx2
import pytest

from rmctl.api.http import messages
from rmctl.api.http.problems import Problem
from rmctl.cli import main as cli
from rmctl.cli.errors import UsageError
from rmctl.controllers.fleet.changes import Block, Release, Unblock
from rmctl.controllers.runtime.decision import Decision
from rmctl.resources.kinds.job import JobStatus
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import Effect
from rmctl.resources.records.event import Event
from tests.support.http_serving import API, a_document, serving
from tests.trace import recordings
from tests.trace.__main__ import main
from tests.trace.comparison import Comparison
from tests.trace.encoding import encode
from tests.trace.outputs import Outputs
from tests.trace.recorder import find_test_file, list_output_tests

Cordon = make_dataclass("Cordon", ["node", "reason", "cause"])
BLOCK, UNBLOCK, CORDON = (Decision(changes=(cls("a", "drain", ""),)) for cls in (Block, Unblock, Cordon))
SOME_CASES = (
    "--case=test_tour.py",
    "--case=test_job_lifecycle.py",
    "--case=test_restored_server.py",
    "--case=traffic:2",
)
"""Their results contain form tokens, EC2 instance IDs and certificate digests, which are normally random."""


def a_recording(**tests: list[Decision]) -> ZipFile:
    archive = ZipFile(io.BytesIO(), "w")
    for name, decisions in tests.items():
        archive.writestr(name, "\n".join(encode("job/web", 5.0, decision) for decision in decisions))
    return archive


def find_difference(old: list[Decision], new: list[Decision]) -> str | None:
    return Comparison(a_recording(test_a=old), a_recording(test_a=new)).find_difference()


def test_the_first_difference_is_shown_field_by_field():
    old = Decision(JobStatus(phase="running"), cancel=("start",))
    new = Decision(JobStatus(phase="pending"))
    assert find_difference([BLOCK, old, BLOCK], [BLOCK, new, UNBLOCK]).splitlines() == [
        "test_a: result 2 differs",
        "  job/web at 5.0",
        "  cancel[0]",
        '    old: "start"',
        "    new: (absent)",
        "  status.phase",
        '    old: "running"',
        '    new: "pending"',
    ]


@pytest.mark.parametrize(
    ("field", "old", "new"),
    [
        ("effects", (Effect("Stop", "k", "agent", {"kill": True}),), (Effect("Stop", "k", "agent", {"kill": 1}),)),
        ("events", (Event("A", "a"), Event("B", "b")), (Event("B", "b"), Event("A", "a"))),
        ("ledger_changes", (Release("1"),), (Release("2"),)),
        ("enqueue", (), (Ref("node", "a"),)),
        ("requeue_after", None, 0.0),
        ("finalizers", None, ()),
        ("status", Decision().status, None),
    ],
)
def test_every_part_of_a_decision_is_compared(field, old, new):
    assert f"\n  {field}" in find_difference([Decision(**{field: old})], [Decision(**{field: new})])


def test_the_release_in_a_placement_event_is_ignored():
    old, new = (Event("Placed", "", payload={"replay": {"version": version}}) for version in ("0.4.0", "0.5.0"))
    assert find_difference([Decision(events=(old,))], [Decision(events=(new,))]) is None


def test_an_additional_or_missing_decision_is_a_difference():
    assert "old: no further result" in find_difference([BLOCK], [BLOCK, BLOCK])
    assert "new: no further result" in find_difference([BLOCK], [])


def test_tests_may_be_added_but_not_removed():
    fewer, more = a_recording(test_a=[BLOCK]), a_recording(test_b=[], test_a=[BLOCK])
    assert Comparison(fewer, more).find_difference() is None
    assert Comparison(more, fewer).find_difference() == "tests are missing from the new commit:\n  test_b"


def test_a_class_may_be_renamed():
    assert find_difference([BLOCK, UNBLOCK, BLOCK], [CORDON, UNBLOCK, CORDON]) is None


@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param([BLOCK, UNBLOCK], [UNBLOCK, BLOCK], id="swapped"),
        pytest.param([BLOCK, UNBLOCK], [CORDON, CORDON], id="merged"),
        pytest.param([BLOCK, BLOCK], [CORDON, UNBLOCK], id="split"),
        pytest.param([BLOCK, BLOCK], [BLOCK, CORDON], id="partly-replaced"),
    ],
)
def test_other_changes_of_class_are_differences(old, new):
    assert "changes[0]" in find_difference(old, new)


def test_a_value_without_a_stable_form_is_rejected():
    with pytest.raises(TypeError, match="cannot record"):
        encode("job/web", 5.0, Decision(changes=(object(),)))


def record_outputs() -> ZipFile:
    """Record two commands and a request against a new server."""
    lines = []
    outputs = Outputs(lambda subject, result: lines.append(encode(subject, None, result)))
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in ((time, "time"), (cli, "main"), (httpx2.Client, "send")):
            patch.setattr(owner, name, getattr(owner, name))  # undoes `install`
        outputs.install()
        with serving() as served:
            served.put_pool()
            served.apply(a_document())
            with outputs.enabled():
                cli.main(["--server", f"unix:{served.socket}", "get", "bundles", "-o", "name"])
                cli.main(["frobnicate"])
                served.client.get(f"{API}/pools/absent")
    archive = ZipFile(io.BytesIO(), "w")
    archive.writestr("test_a", "\n".join(lines))
    return archive


def test_the_outputs_of_two_servers_are_identical():
    comparison = Comparison(record_outputs(), record_outputs())
    assert comparison.find_difference() is None
    assert comparison.equal_results == 3


def test_a_changed_exit_code_is_a_difference(monkeypatch):
    old = record_outputs()
    monkeypatch.setattr(UsageError, "exit_code", 9)
    difference = Comparison(old, record_outputs()).find_difference()
    assert difference.splitlines()[1:] == ["  rmctl frobnicate", "  code", "    old: 2", "    new: 9"]


@pytest.mark.parametrize(
    ("problem", "details"),
    [
        (Problem(410, "NotFound", "is gone"), ["  status", "    old: 404", "    new: 410"]),
        (Problem(404, "NotFound", "has left"), ["  body.message", '    old: "is gone"', '    new: "has left"']),
    ],
)
def test_a_changed_status_code_or_message_is_a_difference(monkeypatch, problem, details):
    monkeypatch.setattr(messages, "problem_of", lambda _error: Problem(404, "NotFound", "is gone"))
    old = record_outputs()
    monkeypatch.setattr(messages, "problem_of", lambda _error: problem)
    assert Comparison(old, record_outputs()).find_difference().splitlines()[-3:] == details


def test_the_listed_output_tests_exist():
    for name in list_output_tests():
        assert find_test_file(recordings.ROOT / "tests", name).is_file()


@pytest.fixture
def checkout(tmp_path, monkeypatch) -> Iterator[Path]:
    """A repository whose only commit is a copy of the working tree."""
    with recordings.unpack(recordings.get_tree(None)) as directory:
        git = ("git", "-c", "user.name=test", "-c", "user.email=test@example.invalid")
        for arguments in (("init", "-q"), ("add", "--all"), ("commit", "-qm", "Copy")):
            subprocess.run([*git, *arguments], cwd=directory, check=True)
        monkeypatch.setattr(recordings, "ROOT", directory)
        monkeypatch.setattr(recordings, "CACHE", tmp_path / "traces")
        monkeypatch.setenv("PYTHONHASHSEED", "random")
        yield directory


def substitute(directory: Path, pattern: str, replacement: str) -> None:
    paths = [path for path in directory.rglob("*.py") if re.search(pattern, path.read_text())]
    assert paths, f"no file matches {pattern}"
    for path in paths:
        path.write_text(re.sub(pattern, replacement, path.read_text()))


@pytest.mark.night
def test_two_swapped_steps_are_detected(checkout, capsys):
    steps = r"(?s)(    delisting\.hold_stops,\n)(.*?)(    stop_order\.hold_stops,\n)"
    substitute(checkout / "controllers/kinds/job", steps, r"\3\2\1")
    assert main(["HEAD", "--case=compose:1"]) == 1
    assert re.search(r"result \d+ differs\n  job/", capsys.readouterr().out)


@pytest.mark.night
@pytest.mark.parametrize(
    ("directory", "old", "new", "difference"),
    [
        ("cli", "is being restarted", "is restarting", r"restart --no-wait app\n  stdout\[0\]\n.*\n.*is restarting"),
        ("cli", "REFUSED = 3", "REFUSED = 9", r"start absent\n  code\n    old: 3\n    new: 9"),
        ("api", r"sealed\), 303", "sealed), 302", r"POST /ui/bundle/app/undo\n  status\n    old: 303\n    new: 302"),
    ],
)
def test_an_edit_that_no_test_notices_is_detected(checkout, capsys, directory, old, new, difference):
    substitute(checkout / directory, old, new)
    assert main(["HEAD", "--case=test_tour.py"]) == 1
    assert re.search(difference, capsys.readouterr().out)


@pytest.mark.night
@pytest.mark.timeout(1200)
def test_moved_modules_renamed_classes_and_regrouped_tests_change_nothing(checkout, capsys):
    (checkout / "controllers/fleet/changes.py").rename(checkout / "controllers/writes.py")
    substitute(checkout, r"controllers\.fleet\.changes\b", "controllers.writes")
    substitute(checkout, r"\b(JobController|JobStatus|Reserve)\b", r"Renamed\1")
    (test_file,) = checkout.glob("tests/**/test_job_lifecycle.py")
    test_file.rename(checkout / "tests" / test_file.name)
    assert main(["HEAD", *SOME_CASES]) == 0
    assert "changes.Reserve to rmctl.controllers.writes.RenamedReserve" in capsys.readouterr().out
    assert main(["HEAD", *SOME_CASES]) == 0
    assert "recording" not in capsys.readouterr().out


@pytest.mark.night
@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("test_absent.py", "found 0 test files named test_absent.py"),
        ("absent:1", "a case failed"),
        ("test_next_batch.py", "nothing was recorded for test_next_batch.py"),
    ],
)
def test_a_case_that_proves_nothing_is_an_error(checkout, capsys, case, message):
    assert main(["HEAD", "--case", case]) == 2
    assert message in capsys.readouterr().err
