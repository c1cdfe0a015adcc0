"""Try every order of a few events on tiny fleets, and exit 1 if a history breaks a promise."""

from __future__ import annotations

import argparse
import os
import signal
import sys
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

from tests.explore import steps
from tests.explore.events import EVENTS
from tests.explore.fleets import FLEETS
from tests.explore.scene import Fleet, Scene
from tests.explore.search import Findings, History, search
from tests.simulation.quiet import log_nothing


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser("./dev suite explore", description=__doc__)
    parser.add_argument("fleets", nargs="*", metavar="FLEET", help=f"{', '.join(FLEETS)} [default: all]")
    parser.add_argument("--depth", type=int, default=2, help="the number of events per history [default: 2]")
    parser.add_argument("--events", nargs="+", choices=EVENTS, metavar="EVENT", help="events instead of the fleet's")
    parser.add_argument("--replay", nargs="*", choices=EVENTS, metavar="EVENT", help="one history to run, with a log")
    options = parser.parse_args(arguments)
    if unknown := set(options.fleets) - set(FLEETS):
        parser.error(f"unknown fleet {min(unknown)!r}; choose from {', '.join(FLEETS)}")
    fleets = {name: FLEETS[name] for name in options.fleets or FLEETS}
    log_nothing()
    if options.replay is None:
        if options.events:
            fleets = {name: replace(fleet, events=" ".join(options.events)) for name, fleet in fleets.items()}
        return search_all(fleets, options.depth)
    if len(fleets) != 1:
        parser.error("--replay needs exactly one fleet")
    try:
        return replay(*fleets.values(), options.replay)
    except steps.ImpossibleEvent as event:
        parser.error(f"{event} is not possible at that point of the history")


def search_all(fleets: dict[str, Fleet], depth: int) -> int:
    states = failed = 0
    for name, fleet in fleets.items():
        began = sum(os.times()[:4])
        findings = search(fleet, depth)
        failures = len({history for history, _ in findings.breaches})
        counts = f"{findings.histories} histories, {len(findings.states)} states, {failures} failed"
        print(f"{name}: {counts}, {sum(os.times()[:4]) - began:.0f} CPU seconds")
        print_breaches(name, findings)
        sys.stdout.flush()
        states += len(findings.states)
        failed += failures
    print(f"depth {depth}: {states} states, {failed} failed histories")
    return 1 if failed else 0


def print_breaches(fleet: str, findings: Findings) -> None:
    """Print each broken promise with its histories, except those that only add events to one that is printed."""
    by_promise: dict[str, dict[History, str]] = {}
    for history, (promise, evidence) in findings.breaches:
        shortest = by_promise.setdefault(promise, {})
        if not any(_is_subsequence(shorter, history) for shorter in shortest):
            shortest[history] = evidence
    for promise, shortest in by_promise.items():
        print(f"  BROKEN: {promise}")
        for history, evidence in shortest.items():
            print(f"    ./dev suite explore {fleet} --replay {' '.join(history)}    # {evidence}")


def _is_subsequence(shorter: History, history: History) -> bool:
    remaining = iter(history)
    return all(name in remaining for name in shorter)


def replay(fleet: Fleet, history: Sequence[str]) -> int:
    with closing(Scene(fleet, verbose=True)) as scene:
        breaches = steps.replay(scene, history)
    for promise, evidence in breaches:
        print(f"BROKEN: {promise}\n  {evidence}")
    if not breaches:
        print("every promise holds")
    return 1 if breaches else 0


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # a log is often piped into `head`
    sys.exit(main(sys.argv[1:]))
