"""Compares the behavior of two commits: `python -m tests.trace OLD [NEW]`."""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Sequence
from zipfile import ZipFile

from tests.trace.comparison import Comparison
from tests.trace.recordings import RecordingFailed, ensure_recording, get_tree, has_failed_case
from tests.trace.statements import report_coverage


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="./dev trace",
        description="Compare two commits' decisions, HTTP responses and command output. "
        "Exits 1 if they differ, and 2 if a recording fails.",
    )
    mode = parser.add_mutually_exclusive_group(required=True)
    mode.add_argument("old", nargs="?", metavar="OLD", help="a commit")
    parser.add_argument("new", nargs="?", metavar="NEW", help="a commit [default: the working tree]")
    mode.add_argument("--coverage", action="store_true", help="measure the cases' coverage in the working tree")
    parser.add_argument(
        "--case", action="append", type=parse_case, help="only this test file or PROFILE:SEED; may be repeated"
    )
    args = parser.parse_args(arguments)
    cases = list(dict.fromkeys(args.case or ()))
    try:
        passed = report_coverage(get_tree(None), cases) if args.coverage else compare(args.old, args.new, cases)
    except RecordingFailed as error:
        print(f"trace: {error}", file=sys.stderr)
        return 2
    return 0 if passed else 1


def parse_case(text: str) -> str:
    if not re.fullmatch(r"test_\w+\.py|[\w-]+:\d+", text):
        raise argparse.ArgumentTypeError(f'"{text}": expected a file name such as test_gate.py, or PROFILE:SEED')
    return text


def compare(old_revision: str, new_revision: str | None, cases: Sequence[str]) -> bool:
    old_tree = get_tree(old_revision)
    new_tree = get_tree(new_revision)
    new_label = new_revision or "the working tree"
    old_path = ensure_recording(old_tree, cases, old_revision)
    if has_failed_case(old_path):
        raise RecordingFailed(f"a case failed in {old_revision}")
    new_path = ensure_recording(new_tree, cases, new_label)
    with ZipFile(old_path) as old, ZipFile(new_path) as new:
        comparison = Comparison(old, new)
        difference = comparison.find_difference()
        for before, after in comparison.renames.items():
            print(f"renamed: {before} to {after}")
        for test in sorted(set(new.namelist()) - set(old.namelist())):
            print(f"new, so not compared: {test}")
    print(difference or f"all {comparison.equal_results} results are identical")
    if has_failed_case(new_path):
        raise RecordingFailed(f"a case failed in {new_label}")
    return difference is None


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
