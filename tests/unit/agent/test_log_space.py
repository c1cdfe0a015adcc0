"""Log retention on a node: the disk space limit, and the logs of deleted jobs."""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from rmctl.agent.logs import reading as logs
from rmctl.agent.logs import space as log_space
from rmctl.agent.logs.reading import LogFile

DAY = 86_400.0


def a_file(job: str, number: int, *, instance: str = "old", changed: float = 0.0) -> LogFile:
    return LogFile(Path(job), number, "u", instance, 1, 0.0, changed or float(number), 10)


def removed(files: list[LogFile], excess: int, alive: frozenset[str] = frozenset()) -> list[tuple[str, int]]:
    return [(str(file.directory), file.number) for file in log_space.select_for_removal(files, excess, alive)]


def test_the_largest_log_loses_its_oldest_files_until_enough_space_is_free():
    files = [*(a_file("a", n, changed=10.0 + n) for n in range(1, 7)), *(a_file("b", n) for n in range(1, 5))]
    assert removed(files, 15) == [("a", 1), ("a", 2)]
    assert removed(files, 40) == [("a", 1), ("a", 2), ("a", 3), ("b", 1)]
    assert removed(files, 0) == []


def test_a_small_log_is_retained_even_if_a_large_one_cannot_shrink_enough():
    results = [a_file("results", n) for n in range(1, 7)]
    noise = [replace(a_file("noise", n, instance="runs", changed=99.0 + n), bytes=8000) for n in range(1, 6)]
    assert removed([*results, *noise], 30_000, frozenset({"runs"})) == [("noise", 1), ("noise", 2), ("noise", 3)]


def test_a_jobs_two_newest_files_are_always_retained():
    assert removed([a_file("a", n) for n in range(1, 5)], 1000) == [("a", 1), ("a", 2)]


def test_a_jobs_files_from_running_instances_are_removed_last():
    files = [a_file("a", n, instance="runs" if n % 2 else "old") for n in range(1, 6)]
    assert removed(files, 20, frozenset({"runs"})) == [("a", 2), ("a", 1)]


def test_a_deleted_jobs_logs_are_retained_for_a_day(tmp_path: Path):
    directory = tmp_path / "a.primary.b"
    directory.mkdir()
    logs.mark_deleted(directory)
    os.utime(directory / "deleted", (1000.0, 1000.0))
    log_space.sweep(tmp_path, 10**12, frozenset(), 1000.0 + DAY - 1)
    assert directory.exists()
    log_space.sweep(tmp_path, 10**12, frozenset(), 1000.0 + DAY + 1)
    assert not directory.exists()


def test_logs_over_the_nodes_limit_are_removed(tmp_path: Path):
    directory = tmp_path / "a.primary.b"
    directory.mkdir()
    for number in range(1, 5):
        (directory / f"{number:06}.log").write_bytes(b"x" * 100)
        facts = f'{{"uid": "u", "instance": "i", "attempt": 1, "began": {number}}}\n'
        (directory / f"{number:06}.times").write_text(facts)
    log_space.sweep(tmp_path, 400, frozenset(), 0.0)
    assert len(logs.list_files(directory)) == 4
    log_space.sweep(tmp_path, 350, frozenset(), 0.0)
    assert [file.number for file in logs.list_files(directory)] == [2, 3, 4]
