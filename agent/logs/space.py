"""Removes old job logs to keep them from filling the node's disk."""

from __future__ import annotations

import heapq
import shutil
import time
from collections.abc import Callable, Iterator
from itertools import groupby
from pathlib import Path

import anyio
import structlog
from anyio import to_thread

from rmctl.agent.files.directories import remove_or_log
from rmctl.agent.logs.reading import LogFile, list_files
from rmctl.agent.shim import output

SWEEP_INTERVAL_SECONDS = 60.0
MIN_FREE_FRACTION = 0.05
"""The fraction of the disk to keep free."""
MIN_RETAINED_FILES = 2
"""The number of recent files to retain per job, no matter how full the disk is."""
KEEP_DELETED_SECONDS = 86_400.0

log = structlog.get_logger()


async def watch(root: Path, space: int, alive: Callable[[], frozenset[str]]) -> None:
    """Periodically remove old logs. `alive` returns the IDs of the running instances."""
    while True:
        try:
            await to_thread.run_sync(sweep, root, space, alive(), time.time())
        except OSError as error:  # for example, a file was removed during the scan
            log.warning("cannot scan the job logs", error=str(error))
        await anyio.sleep(SWEEP_INTERVAL_SECONDS)


def sweep(root: Path, space: int, alive: frozenset[str], now: float) -> None:
    """Remove the logs of jobs deleted over a day ago, then old output if over `space` bytes or low on disk."""
    if not root.is_dir():
        return
    directories = sorted(root.iterdir())
    for directory in directories:
        mark = directory / output.DELETED
        if mark.exists() and now - mark.stat().st_mtime > KEEP_DELETED_SECONDS:
            remove_or_log(directory)
    disk, used = shutil.disk_usage(root), sum(path.stat().st_size for path in root.glob("*/*.log"))
    excess = max(used - space, int(disk.total * MIN_FREE_FRACTION) - disk.free)
    if excess <= 0:
        return
    files = [file for directory in directories for file in list_files(directory)]
    for file in select_for_removal(files, excess, alive):
        log.info("removed an old log file", file=str(file.path), bytes=file.bytes)
        output.remove(file.directory, file.number)


def select_for_removal(files: list[LogFile], excess: int, alive: frozenset[str]) -> Iterator[LogFile]:
    """Select files to remove to free `excess` bytes, each from the job whose log is the largest at that point.

    A log that is within an equal share of the remaining space is left alone, even if the larger ones cannot shrink any
    further. Within a log, the files of exited instances go first, and the oldest first.
    """
    jobs = [list(group) for _, group in groupby(files, key=lambda file: file.directory)]
    share = (sum(file.bytes for file in files) - excess) / max(len(jobs), 1)
    largest = [(-sum(file.bytes for file in job), index, _list_removable(job, alive)) for index, job in enumerate(jobs)]
    heapq.heapify(largest)
    while excess > 0 and largest:
        negated_bytes, index, removable = heapq.heappop(largest)
        if removable and -negated_bytes > share:
            file = removable.pop()
            excess -= file.bytes
            heapq.heappush(largest, (negated_bytes + file.bytes, index, removable))
            yield file


def _list_removable(files: list[LogFile], alive: frozenset[str]) -> list[LogFile]:
    """Return the files that may be removed from one job's log, in reverse order of removal."""
    being_written = set({file.instance: file for file in files if file.instance in alive}.values())
    removable = (file for file in files[:-MIN_RETAINED_FILES] if file not in being_written)
    return sorted(removable, key=lambda file: (file.instance in alive, file.changed, file.number), reverse=True)
