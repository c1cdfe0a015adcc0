"""Runs one real fleet under random actions and faults: `./dev suite day [MINUTES [SEED]] [--postgres] [--steady]`."""

from __future__ import annotations

import argparse
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.day import footprint
from tests.day.actions import Operator
from tests.day.rounds import Day
from tests.day.site import NODES, PROGRAMS, Site, a_site
from tests.day.workload import Workload
from tests.support.programs import is_available
from tests.support.traffic_clients import in_background


def main() -> int:
    parser = argparse.ArgumentParser(prog="./dev suite day", description=__doc__.partition(":")[0])
    parser.add_argument("minutes", metavar="MINUTES", nargs="?", type=float, default=10, help="default: 10")
    parser.add_argument("seed", metavar="SEED", nargs="?", type=int, default=time.time_ns() % 1_000_000_007)
    parser.add_argument("--postgres", action="store_true", help="run two servers on a temporary PostgreSQL")
    parser.add_argument("--steady", action="store_true", help="never stop a server, and judge its footprint")
    options = parser.parse_intermixed_args()
    if not options.minutes > 0:
        parser.error(f"MINUTES must be greater than 0, not {options.minutes:g}")
    needed = (*PROGRAMS, "postgres") if options.postgres else PROGRAMS
    if missing := [name for name in needed if not is_available(name)]:
        print(f"./dev suite day needs {', '.join(missing)}: run `./dev setup`, and then this, as root", file=sys.stderr)
        return 69
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the fleet is stopped
    directory = Path(tempfile.mkdtemp(prefix="rmctl-day-"))
    print(f"seed {options.seed}; the logs and the ledger are in {directory}, which a clean run removes", flush=True)
    with a_site(directory, postgres=options.postgres) as site, ThreadPoolExecutor(len(NODES) + 2) as threads:
        operator = Operator(site, Workload(site.shared, options.seed), threads, spare_servers=options.steady)
        day = Day(site, operator, options.seed)
        violations = day.set_up()
        began = time.monotonic()
        violations = violations or (
            run_steady(day, site, options.minutes) if options.steady else day.run(options.minutes)
        )
        minutes = (time.monotonic() - began) / 60
        print_coverage(day, site)
        for violation in violations:
            print(f"VIOLATION: {violation}", flush=True)
        if violations:
            day.save_state()
    if not violations:
        shutil.rmtree(directory)
    database = "PostgreSQL" if options.postgres else "SQLite"
    print(
        f"seed {options.seed}: {minutes:.1f} minutes on {database},",
        f"{day.actions.total()} actions, {len(violations)} violations",
    )
    return 1 if violations else 0


def run_steady(day: Day, site: Site, minutes: float) -> list[str]:
    server = footprint.Footprint(site.daemons["one"].pid)
    with in_background(server.run):
        violations = day.run(minutes)
    for sample in footprint.summary(server.samples):
        print("server at", sample)
    return [*violations, *footprint.violations(server.samples)]


def print_coverage(day: Day, site: Site) -> None:
    """A judgement that had nothing to judge proves nothing, so show what the day really did."""
    ledger = site.ledger.read()
    events = Counter(entry.event for entry in ledger)
    nodes, moves = {}, 0
    for entry in ledger:
        if entry.event == "found":
            moves += nodes.get(entry.subject, entry.node) != entry.node
            nodes[entry.subject] = entry.node
    print("actions:", ", ".join(f"{name} {times}" for name, times in sorted(day.actions.items())))
    print(
        f"recorded: {events['start']} starts, {events['fault']} outages, {events['wrote']} writes,",
        f"{moves} volume moves, {events['snapshot']} backups",
    )
    print(
        f"requests (not judged): {day.requests['sent']} sent,",
        f"{day.requests['calm']} failed in calm rounds, {day.requests['storm']} in storms",
    )


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
