"""The agent's journal: recorded commands survive a restart, and torn writes are discarded."""

from __future__ import annotations

import resource
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from rmctl.agent.server.journal import Entry, Journal
from rmctl.agent.start_request import Applied, Rejected


def a_journal(path: Path) -> Journal:
    journal = Journal(path)
    journal.record_command("e1", "start", "f1", "i1")
    journal.record_result("e1", Applied(4711))
    journal.record_command("e2", "stop", "f2", "i1")
    journal.add_report({"n": 1})
    journal.add_report({"n": 2})
    journal.close()
    return journal


def test_a_reopened_journal_restores_commands_results_and_reports(tmp_path: Path):
    a_journal(tmp_path / "journal")
    reopened = Journal(tmp_path / "journal")
    assert reopened.find("e1") == Entry("start", "f1", "i1", Applied(4711))
    assert reopened.find("e2") == Entry("stop", "f2", "i1", None)
    assert reopened.reports_after(0) == [(1, {"n": 1}), (2, {"n": 2})]
    assert (reopened.was_stopped("i1"), reopened.was_stopped("i2"), reopened.start_of("i1")) == (True, False, "e1")


def test_report_sequence_numbers_continue_after_all_are_acknowledged(tmp_path: Path):
    """The server would treat a reused sequence number as a duplicate report."""
    a_journal(tmp_path / "journal")
    reopened = Journal(tmp_path / "journal")
    assert reopened.acknowledge(2) == [{"n": 1}, {"n": 2}]
    reopened.close()
    last = Journal(tmp_path / "journal")
    assert (last.reports_after(0), last.add_report({"n": 3})) == ([], 3)


def test_reports_after_returns_only_later_reports(tmp_path: Path):
    journal = Journal(tmp_path / "journal")
    numbers = [journal.add_report({"n": n}) for n in range(4)]
    assert journal.acknowledge(1) == [{"n": 0}]
    assert [seq for seq, _ in journal.reports_after(2)] == numbers[2:]


@pytest.mark.parametrize("cut", [1, 2, 10, 30])
def test_a_torn_last_line_is_truncated(tmp_path: Path, cut: int):
    path = tmp_path / "journal"
    a_journal(path)
    intact = path.read_bytes()
    path.write_bytes(intact[:-cut])
    reopened = Journal(path)
    survived = [(1, {"n": 1}), (2, {"n": 2})] if cut == 1 else [(1, {"n": 1})]
    assert reopened.reports_after(0) == survived
    assert (reopened.corrupt_lines, reopened.add_report({"n": 9})) == ([], len(survived) + 1)
    reopened.close()
    assert Journal(path).reports_after(0)[-1][1] == {"n": 9}


def test_a_corrupt_line_is_quarantined_and_the_rest_are_loaded(tmp_path: Path):
    path = tmp_path / "journal"
    a_journal(path)
    lines = path.read_bytes().splitlines(keepends=True)
    lines[1] = lines[1].replace(b"start", b"stort")
    path.write_bytes(b"".join(lines))
    reopened = Journal(path)
    assert (reopened.find("e1"), reopened.find("e2")) == (None, Entry("stop", "f2", "i1"))
    assert (tmp_path / "journal.damaged").read_bytes() == lines[1]


def test_compaction_retains_pending_and_recently_completed_commands(tmp_path: Path):
    journal = Journal(tmp_path / "journal")
    journal.record_command("open", "start", "f", "i")
    for number in range(5):
        journal.record_command(f"e{number}", "start", "f", f"i{number}")
        journal.record_result(f"e{number}", Rejected("CODE", "words"))
    journal.close()
    reopened = Journal(tmp_path / "journal", max_commands=2)
    assert (reopened.find("e2"), reopened.find("open")) == (None, Entry("start", "f", "i"))
    assert reopened.find("e3") == Entry("start", "f", "i3", Rejected("CODE", "words"))


@contextmanager
def limited_free_space(path: Path, count: int) -> Iterator[None]:
    """Limit this process's file size to the current size of `path` plus `count` bytes."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (path.stat().st_size + count, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


@pytest.mark.parametrize("free_bytes", [0, 1, 40])
def test_a_full_disk_leaves_no_partial_line(tmp_path: Path, free_bytes: int):
    """A failed write is not recorded as accepted, and does not corrupt later lines."""
    path = tmp_path / "journal"
    journal = Journal(path)
    with limited_free_space(path, free_bytes), pytest.raises(OSError, match=r"No space left|File too large"):
        journal.record_command("e1", "start", "f1", "i1")
    assert journal.find("e1") is None
    journal.record_command("e2", "start", "f2", "i2")
    journal.close()
    reopened = Journal(path)
    assert (reopened.find("e1"), reopened.find("e2"), reopened.corrupt_lines) == (None, Entry("start", "f2", "i2"), [])


@pytest.mark.parametrize("padding", range(0, 200, 25))
def test_the_record_that_triggers_a_compaction_survives_it(tmp_path: Path, padding: int):
    """The padding varies which type of record triggers the compaction."""
    path = tmp_path / "journal"
    journal = Journal(path, compact_bytes=1)
    journal.add_report({"n": "x" * padding})
    steps = (
        lambda: journal.record_command("e", "stop", "f" * padding, "i"),
        lambda: journal.record_result("e", Applied(1, "x" * 4 * padding)),
        lambda: journal.acknowledge(1),
    )
    for step in steps:
        step()
        copy = Journal(Path(shutil.copy(path, tmp_path / "copy")))
        copy.close()
        assert (copy.find("e"), copy.reports_after(0)) == (journal.find("e"), journal.reports_after(0))
    journal.close()


def test_the_journal_does_not_grow_with_commands_that_never_get_a_result(tmp_path: Path):
    path = tmp_path / "journal"
    journal = Journal(path, max_commands=4, compact_bytes=1000)
    for number in range(100):
        journal.record_command(f"start{number}", "start", "f", f"i{number}")
        journal.record_command(f"stop{number}", "stop", "f", f"i{number}")
    assert path.stat().st_size <= 1000
    assert (journal.start_of("i0"), journal.was_stopped("i0")) == ("", False)
    assert (journal.start_of("i99"), journal.was_stopped("i99")) == ("start99", True)


def test_a_failed_compaction_does_not_fail_the_record_that_triggered_it(tmp_path: Path):
    path = tmp_path / "journal"
    journal = Journal(path, compact_bytes=1)
    (tmp_path / "journal.new").mkdir()
    journal.record_command("e", "stop", "f", "i")
    journal.close()
    (tmp_path / "journal.new").rmdir()
    assert Journal(path).was_stopped("i")


def test_lookups_do_not_wait_for_the_disk(tmp_path: Path):
    """The event loop looks entries up while worker threads write."""
    journal = Journal(tmp_path / "journal")
    journal.record_command("e", "start", "f", "i")
    with journal._write_lock:
        assert (journal.start_of("i"), journal.was_stopped("i"), journal.reports_after(0)) == ("e", False, [])
