"""Runs benchmarks and prints each result with its goal."""

from __future__ import annotations

import importlib
import sys

from benchmarks.interpreter import configure_like_server

SUITES = (
    "store",
    "cycle",
    "postgres",
    "growth",
    "downtime",
    "queue",
    "size",
    "memory",
    "placement",
    "devices",
    "why",
    "previews",
    "client",
    "pages",
    "start",
    "lost",
    "backlog",
    "bookings",
    "agents",
    "one_thread",
    "whole",
    "thousand",
    "schedulers",
    "controllers",
    "streams",
    "volumes",
    "traffic",
    "throughput",
    "cost",
)
PARTS = (
    "cost_split",
    "schedulers.against_nomad",
    "schedulers.against_release",
    "schedulers.sbatch",
    "controllers.against_kopf",
    "controllers.growth",
    "controllers.job_starts",
)
"""Parts of a suite that can also run alone."""


def main(args: list[str]) -> int:
    """Run the named suites (default: all). A suite may take a size, as in `size=1000000`.

    Returns 1 if a goal is missed, and 2 for an unknown suite.
    """
    suites = [word.partition("=") for word in args or SUITES]
    unknown = sorted({name for name, _, _ in suites} - {*SUITES, *PARTS})
    if unknown:
        print(f"bench: unknown suite {', '.join(unknown)}; choose from {', '.join(SUITES + PARTS)}", file=sys.stderr)
        return 2
    configure_like_server()
    print(f"{'benchmark':<30}{'measured':<69} {'goal':<40}met")
    missed = False
    for name, _, amount in suites:
        measure = importlib.import_module(f"benchmarks.{name}").measure
        for result in measure(int(amount)) if amount else measure():
            verdict = {True: "yes", False: "no", None: "-"}[result.ok]
            print(f"{result.name:<30}{result.measured:<69} {result.goal:<40}{verdict}", flush=True)
            missed |= result.ok is False
    return int(missed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
