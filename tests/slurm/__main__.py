"""Runs the same scripts on Debian's Slurm and on rmctl, and prints how their output differs."""

from __future__ import annotations

import argparse
import difflib
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.slurm import manuals, reference, subject, transcripts
from tests.slurm.differences import without_intended_differences

SYSTEMS = {"slurm": reference.record, "rmctl": subject.record}


def main() -> int:
    parser = argparse.ArgumentParser("./dev suite slurm", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="CASE", help=f"default: all, and the check `{manuals.NAME}`")
    parser.add_argument("--cases", type=Path, action="append", metavar="FILE", help="only the cases in this file")
    parser.add_argument("--show", choices=SYSTEMS, help="print one system's output instead of comparing")
    arguments = parser.parse_args()
    cases = transcripts.read_cases(arguments.cases or transcripts.CASE_FILES)
    if unknown := set(arguments.names) - {*cases, manuals.NAME}:
        parser.error(f"unknown case {min(unknown)!r}; choose from {', '.join(cases)}")
    if os.geteuid() != 0:
        parser.error("creating the namespaces requires root")
    has_check = manuals.NAME in arguments.names or not (arguments.names or arguments.cases or arguments.show)
    code = report_omissions() if has_check else 0
    cases = {name: cases[name] for name in arguments.names or cases if name in cases}
    if not cases:
        return code
    if arguments.show:
        for name, output in SYSTEMS[arguments.show](cases).items():
            print(f"### {name}\n{output}")
        return 0
    with ThreadPoolExecutor() as pool:
        expected, actual = pool.map(lambda record: record(cases), SYSTEMS.values())
    return report(expected, actual) or code


def report_omissions() -> int:
    omissions = list(manuals.find_omissions())
    print(f"the table lacks: {', '.join(omissions)}" if omissions else "the table covers Slurm's manuals")
    return 1 if omissions else 0


def report(expected: dict[str, str], actual: dict[str, str]) -> int:
    failed = []
    for name in expected:
        sides = (without_intended_differences(name, outputs[name]) for outputs in (expected, actual))
        theirs, ours = (transcripts.normalize(side).splitlines() for side in sides)
        if not theirs or theirs != ours:
            print(*difflib.unified_diff(theirs, ours, f"{name} on Slurm", f"{name} on rmctl", lineterm=""), sep="\n")
            failed.append(name)
    print(
        f"{len(expected) - len(failed)} of {len(expected)} cases agree"
        + (f"; not {', '.join(failed)}" if failed else "")
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
