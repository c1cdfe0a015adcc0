"""The fork server reports each command's exit code, also while other threads are starting commands."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.forks import can_fork, start_rmctl


def exit_code_seen_by_three_threads() -> int:
    with Path(os.devnull).open("r+") as null:
        process = start_rmctl("--version", stderr=null)
    with process.stdout, ThreadPoolExecutor(3) as threads:
        (code,) = set(threads.map(process.wait, [60] * 3))
    return code


def test_concurrent_commands_keep_their_exit_codes() -> None:
    assert can_fork(os.environ)
    with ThreadPoolExecutor(4) as threads:
        runs = [threads.submit(exit_code_seen_by_three_threads) for _ in range(20)]
    assert [run.result() for run in runs] == [0] * 20
