"""Runs one scenario once on one system, for profiling, and prints its measurements."""

from __future__ import annotations

import argparse

from benchmarks.controllers.runs import DERIVED, SIZES, run
from benchmarks.schedulers.comparison import number
from benchmarks.schedulers.sandbox import ROOT, compiled_tree


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.controllers", description=__doc__)
    parser.add_argument("scenario", choices=SIZES)
    parser.add_argument("system", choices=("rmctl", DERIVED, "kopf"))
    parser.add_argument("owners", type=int, nargs="?", help="default: the scenario's full size")
    parser.add_argument("--commit", help="the commit or release of rmctl to measure; default: the working tree")
    args = parser.parse_args()
    tree = compiled_tree(args.commit) if args.commit else ROOT
    for key, value in run(args.scenario, args.system, args.owners or SIZES[args.scenario], tree).items():
        print(f"{key:<20}{number(value)}")


if __name__ == "__main__":
    main()
