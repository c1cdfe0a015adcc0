"""The agent's journal: recorded commands survive a restart, and torn writes are discarded."""

from __future__ import annotations

import errno
import os
import resource
import shutil
import threading
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from pathlib import Path

import anyio
import pytest
from anyio import to_thread

from rmctl.agent.server.journal import Journal, JournalEntry
from rmctl.agent.start_request import Applied, CommandRejected

pytestmark = pytest.mark.anyio


async def a_journal(path: Path) -> Journal:
    journal = Journal(path)
    await journal.record_command("e1", "start", "f1", "i1")
    await journal.record_result("e1", Applied(4711))
    await journal.record_command("e2", "stop", "f2", "i1")
    await journal.add_report({"n": 1})
    await journal.add_report({"n": 2})
    journal.close()
    return journal


async def test_a_reopened_journal_restores_commands_results_and_reports(tmp_path: Path):
    await a_journal(tmp_path / "journal")
    reopened = Journal(tmp_path / "journal")
    assert reopened.find("e1") == JournalEntry("start", "f1", "i1", Applied(4711))
    assert reopened.find("e2") == JournalEntry("stop", "f2", "i1", None)
    assert reopened.reports_after(0) == [(1, {"n": 1}), (2, {"n": 2})]
    assert (reopened.was_stopped("i1"), reopened.was_stopped("i2"), reopened.start_of("i1")) == (True, False, "e1")


async def test_report_sequence_numbers_continue_after_all_are_acknowledged(tmp_path: Path):
    """The server would treat a reused sequence number as a duplicate report."""
    await a_journal(tmp_path / "journal")
    reopened = Journal(tmp_path / "journal")
    assert reopened.acknowledge(2) == [{"n": 1}, {"n": 2}]
    await reopened.record_command("e3", "stop", "f3", "i2")  # also syncs the acknowledgement
    reopened.close()
    last = Journal(tmp_path / "journal")
    assert (last.reports_after(0), await last.add_report({"n": 3})) == ([], 3)


async def test_reports_after_returns_only_later_reports(tmp_path: Path):
    journal = Journal(tmp_path / "journal")
    numbers = [await journal.add_report({"n": n}) for n in range(4)]
    assert journal.acknowledge(1) == [{"n": 0}]
    assert [seq for seq, _ in journal.reports_after(2)] == numbers[2:]


@pytest.mark.parametrize("cut", [1, 2, 10, 30])
async def test_a_torn_last_line_is_truncated(tmp_path: Path, cut: int):
    path = tmp_path / "journal"
    await a_journal(path)
    intact = path.read_bytes()
    path.write_bytes(intact[:-cut])
    reopened = Journal(path)
    survived = [(1, {"n": 1}), (2, {"n": 2})] if cut == 1 else [(1, {"n": 1})]
    assert reopened.reports_after(0) == survived
    assert (reopened.corrupt_lines, await reopened.add_report({"n": 9})) == ([], len(survived) + 1)
    reopened.close()
    assert Journal(path).reports_after(0)[-1][1] == {"n": 9}


async def test_a_corrupt_line_is_quarantined_and_the_rest_are_loaded(tmp_path: Path):
    path = tmp_path / "journal"
    await a_journal(path)
    lines = path.read_bytes().splitlines(keepends=True)
    lines[1] = lines[1].replace(b"start", b"stort")
    path.write_bytes(b"".join(lines))
    reopened = Journal(path)
    assert (reopened.find("e1"), reopened.find("e2")) == (None, JournalEntry("stop", "f2", "i1"))
    assert (tmp_path / "journal.damaged").read_bytes() == lines[1]


async def test_compaction_retains_pending_and_recently_completed_commands(tmp_path: Path):
    journal = Journal(tmp_path / "journal")
    await journal.record_command("open", "start", "f", "i")
    for number in range(5):
        await journal.record_command(f"e{number}", "start", "f", f"i{number}")
        await journal.record_result(f"e{number}", CommandRejected("CODE", "words"))
    journal.close()
    reopened = Journal(tmp_path / "journal", max_commands=2)
    assert (reopened.find("e2"), reopened.find("open")) == (None, JournalEntry("start", "f", "i"))
    assert reopened.find("e3") == JournalEntry("start", "f", "i3", CommandRejected("CODE", "words"))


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
async def test_a_full_disk_leaves_no_partial_line(tmp_path: Path, free_bytes: int):
    """A failed write is not recorded as accepted, and does not corrupt later lines."""
    path = tmp_path / "journal"
    journal = Journal(path)
    with limited_free_space(path, free_bytes), pytest.raises(OSError, match=r"No space left|File too large"):
        await journal.record_command("e1", "start", "f1", "i1")
    assert journal.find("e1") is None
    await journal.record_command("e2", "start", "f2", "i2")
    journal.close()
    reopened = Journal(path)
    assert (reopened.find("e1"), reopened.find("e2"), reopened.corrupt_lines) == (
        None,
        JournalEntry("start", "f2", "i2"),
        [],
    )


@pytest.mark.parametrize("padding", range(0, 200, 25))
async def test_the_record_that_triggers_a_compaction_survives_it(tmp_path: Path, padding: int):
    """The padding varies which type of record triggers the compaction."""
    path = tmp_path / "journal"
    journal = Journal(path, compact_bytes=1)
    await journal.add_report({"n": "x" * padding})
    steps = (
        lambda: journal.record_command("e", "stop", "f" * padding, "i"),
        lambda: journal.record_result("e", Applied(1, "x" * 4 * padding)),
        lambda: journal.add_report({"acknowledged": journal.acknowledge(1)}),
    )
    for step in steps:
        await step()
        copy = Journal(Path(shutil.copy(path, tmp_path / "copy")))
        copy.close()
        assert (copy.find("e"), copy.reports_after(0)) == (journal.find("e"), journal.reports_after(0))
    journal.close()


async def test_the_journal_does_not_grow_with_commands_that_never_get_a_result(tmp_path: Path):
    path = tmp_path / "journal"
    journal = Journal(path, max_commands=4, compact_bytes=1000)
    for number in range(100):
        await journal.record_command(f"start{number}", "start", "f", f"i{number}")
        await journal.record_command(f"stop{number}", "stop", "f", f"i{number}")
    assert path.stat().st_size <= 1000
    assert (journal.start_of("i0"), journal.was_stopped("i0")) == ("", False)
    assert (journal.start_of("i99"), journal.was_stopped("i99")) == ("start99", True)


async def test_a_failed_compaction_does_not_fail_the_record_that_triggered_it(tmp_path: Path):
    path = tmp_path / "journal"
    journal = Journal(path, compact_bytes=1)
    (tmp_path / "journal.new").mkdir()
    await journal.record_command("e", "stop", "f", "i")
    journal.close()
    (tmp_path / "journal.new").rmdir()
    assert Journal(path).was_stopped("i")


class Syncs:
    """Counts the journal's syncs, and makes them wait or fail."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.count = 0
        self.failures = 0
        self.begun, self.allowed = threading.Event(), threading.Event()
        self.allowed.set()
        self._real = os.fdatasync
        monkeypatch.setattr(os, "fdatasync", self._sync)

    def _sync(self, handle: int) -> None:
        self.count += 1
        self.begun.set()
        self.allowed.wait()
        if self.failures:
            self.failures -= 1
            os.ftruncate(handle, 0)  # the kernel may drop pages that it failed to write
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        self._real(handle)


async def test_records_that_arrive_during_a_sync_share_the_next_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Lookups continue in the meantime, and see no record before it is on disk."""
    journal, syncs = Journal(tmp_path / "journal"), Syncs(monkeypatch)
    syncs.allowed.clear()
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(journal.record_command, "e", "stop", "f", "i")
        await to_thread.run_sync(syncs.begun.wait)
        for number in range(1000):
            tasks.start_soon(journal.add_report, {"n": number})
        await anyio.wait_all_tasks_blocked()
        during = (journal.was_stopped("i"), journal.reports_after(0), journal.last_report)
        syncs.allowed.set()
    assert (during, syncs.count) == ((False, [], 0), 2)
    assert Journal(tmp_path / "journal").reports_after(0) == [(number + 1, {"n": number}) for number in range(1000)]


async def test_a_cancelled_caller_still_commits_the_records_of_its_batch(tmp_path: Path):
    journal = Journal(tmp_path / "journal")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(journal.record_command, "other", "stop", "f", "j")
        with anyio.CancelScope() as scope:
            scope.cancel()
            await journal.record_command("e", "stop", "f", "i")
    assert (journal.was_stopped("i"), journal.was_stopped("j")) == (True, True)


async def test_a_failed_sync_fails_its_whole_batch_and_the_file_is_rewritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    journal, syncs = Journal(tmp_path / "journal"), Syncs(monkeypatch)
    await journal.record_command("before", "stop", "f", "before")
    syncs.failures = 1

    async def fails(record: Awaitable[object]) -> None:
        with pytest.raises(OSError, match="Input/output error"):
            await record

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(fails, journal.record_command("failed", "stop", "f", "failed"))
        tasks.start_soon(fails, journal.add_report({"n": 1}))
    await journal.record_command("after", "stop", "f", "after")
    for state in (journal, Journal(tmp_path / "journal")):
        assert [name for name in ("before", "failed", "after") if state.was_stopped(name)] == ["before", "after"]
        assert state.reports_after(0) == [(1, {"n": 1})]
