"""Log retention on a node: the disk space limit, and the logs of deleted jobs."""

from __future__ import annotations

import os
from pathlib import Path

from rmctl.agent.jobs import log_space, logs
from rmctl.agent.jobs.logs import LogFile

DAY = 86_400.0


def a_file(job: str, number: int, *, instance: str = "old", changed: float = 0.0) -> LogFile:
    return LogFile(Path(job), number, "u", instance, 1, 0.0, changed or float(number), 10)


def removed(files: list[LogFile], excess: int, alive: frozenset[str] = frozenset()) -> list[tuple[str, int]]:
    return [(str(file.directory), file.number) for file in log_space.select_for_removal(files, excess, alive)]


def test_the_oldest_files_are_removed_until_enough_space_is_free():
    files = [*(a_file("a", n, changed=10.0 + n) for n in range(1, 5)), *(a_file("b", n) for n in range(1, 5))]
    assert removed(files, 15) == [("b", 1), ("b", 2)]
    assert removed(files, 0) == []


def test_a_jobs_two_newest_files_are_always_retained():
    assert removed([a_file("a", n) for n in range(1, 5)], 1000) == [("a", 1), ("a", 2)]


def test_logs_of_running_instances_are_removed_last():
    files = [a_file("a", n, instance="runs") for n in range(1, 4)] + [
        a_file("b", n, changed=99.0 + n) for n in range(1, 4)
    ]
    assert removed(files, 20, frozenset({"runs"})) == [("b", 1), ("a", 1)]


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
