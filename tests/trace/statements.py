"""Measures how many of the job controller's statements the cases execute."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from contextlib import chdir

from coverage import Coverage

from tests.trace.recordings import RecordingFailed, has_failed_case, record, unpack

SOURCE = "controllers/kinds/job"
GOAL_PERCENT = 95


def report_coverage(tree: str, cases: Sequence[str]) -> bool:
    """Print each case's contribution and the missed lines. Returns True if the goal is met."""
    with unpack(tree) as directory, chdir(directory):
        wrapper = ("-m", "coverage", "run", "--concurrency=greenlet,thread", f"--source={SOURCE}")
        if has_failed_case(record(directory, cases, wrapper)):
            raise RecordingFailed("a case failed in the working tree")
        coverage = Coverage()
        coverage.load()
        data = coverage.get_data()
        cases_per_line = (names for file in data.measured_files() for names in data.contexts_by_lineno(file).values())
        exclusive = Counter(names[0] for names in cases_per_line if len(names) == 1)
        print("Lines that no other case executes:")
        for case in cases:
            print(f"{exclusive[case]:5} {case}")
        percent = coverage.report(show_missing=True, skip_covered=True, precision=1)
    print(f"the cases execute {percent:.1f}% of the statements in {SOURCE}; the goal is {GOAL_PERCENT}%")
    return percent >= GOAL_PERCENT
