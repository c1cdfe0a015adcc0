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
    "client",
    "pages",
    "start",
    "lost",
    "backlog",
    "agents",
    "one_thread",
    "whole",
    "cost",
)


def main(words: list[str]) -> int:
    """Run the named suites, by default all. A suite may have an amount: `size=1000000`.

    Returns 1 if a goal is missed, and 2 for an unknown suite.
    """
    suites = [word.partition("=") for word in words or SUITES]
    unknown = sorted({name for name, _, _ in suites} - set(SUITES))
    if unknown:
        print(f"bench: unknown suite {', '.join(unknown)}; choose from {', '.join(SUITES)}", file=sys.stderr)
        return 2
    configure_like_server()
    print(f"{'what':<30}{'measured':<60}{'goal':<40}holds")
    missed = False
    for name, _, amount in suites:
        measure = importlib.import_module(f"benchmarks.{name}").measure
        for figure in measure(int(amount)) if amount else measure():
            holds = {True: "yes", False: "no", None: "-"}[figure.ok]
            print(f"{figure.name:<30}{figure.figure:<60}{figure.goal:<40}{holds}", flush=True)
            missed |= figure.ok is False
    return int(missed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
