"""Measures how many of the job controller's statements the cases execute."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import chdir

from coverage import Coverage

from tests.trace.recordings import RecordingFailed, has_failed_case, record, unpack

SOURCE = "controllers/kinds/job"
GOAL_PERCENT = 95


def report_coverage(tree: str, cases: Sequence[str]) -> bool:
    """Print the missed lines. Returns True if the goal is met."""
    with unpack(tree) as directory, chdir(directory):
        wrapper = ("-m", "coverage", "run", "--concurrency=greenlet,thread", f"--source={SOURCE}")
        if has_failed_case(record(directory, cases, wrapper)):
            raise RecordingFailed("a case failed in the working tree")
        coverage = Coverage()
        coverage.load()
        percent = coverage.report(show_missing=True, skip_covered=True, precision=1)
    print(f"the cases execute {percent:.1f}% of the statements in {SOURCE}; the goal is {GOAL_PERCENT}%")
    return percent >= GOAL_PERCENT
