"""Runs benchmarks and prints each result with its goal."""

from __future__ import annotations

import importlib
import logging
import os
import sys

import structlog

from rmctl.controllers.runtime.environment import settle_in

SUITES = (
    "store",
    "cycle",
    "queue",
    "size",
    "memory",
    "placement",
    "devices",
    "why",
    "client",
    "start",
    "lost",
    "agents",
    "one_thread",
    "whole",
)


def main(words: list[str]) -> int:
    """Run the named suites, by default all. A suite may have an amount: `size=1000000`."""
    suites = [word.partition("=") for word in words or SUITES]
    unknown = sorted({name for name, _, _ in suites} - set(SUITES))
    if unknown:
        print(f"bench: unknown suite {', '.join(unknown)}; choose from {', '.join(SUITES)}", file=sys.stderr)
        return 2
    _configure_like_server()
    print(f"{'what':<24}{'measured':<60}{'goal':<40}holds")
    for name, _, amount in suites:
        measure = importlib.import_module(f"benchmarks.{name}").measure
        for figure in measure(int(amount)) if amount else measure():
            holds = {True: "yes", False: "no", None: "-"}[figure.ok]
            print(f"{figure.name:<24}{figure.figure:<60}{figure.goal:<40}{holds}", flush=True)
    return 0


def _configure_like_server() -> None:
    """Configure the interpreter and the log like a server does, but discard the log."""
    settle_in()
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.INFO),
        processors=[
            structlog.processors.add_log_level,
            structlog.processors.TimeStamper(fmt="iso", utc=True),
            structlog.processors.JSONRenderer(),
        ],
        logger_factory=structlog.PrintLoggerFactory(file=open(os.devnull, "w")),  # noqa: PTH123, SIM115 - open to the end
        cache_logger_on_first_use=True,
    )


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
