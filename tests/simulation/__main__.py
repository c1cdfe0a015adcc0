"""Runs fresh seeds: `python -m tests.simulation [SECONDS [FIRST_SEED [PROFILE]...]]`.

`--seeds N` runs N seeds per profile instead of running for a fixed time. `--processes N` runs N seeds in parallel.
"""

from __future__ import annotations

import argparse
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from typing import get_args

from rmctl.resources.kinds.pool_improvement import Reason
from tests.simulation.profiles import PROFILES, ROTATION
from tests.simulation.runs import Plan, Tally, play
from tests.simulation.workloads import groups

ACTION_ENDS = ("done", "failed", "cancelled")
MIN_PLANNER_SEEDS = 60


def main(plan: Plan) -> int:
    began, tally = time.perf_counter(), Tally()
    if plan.processes == 1:
        tally = play(plan, 0)
    else:
        with ProcessPoolExecutor(plan.processes, mp_context=get_context("spawn")) as pool:
            for result in pool.map(partial(play, plan), range(plan.processes)):
                tally.add(result)
    minutes = (time.perf_counter() - began) / 60
    faults = ", ".join(f"{count} {name}" for name, count in sorted(tally.counts.items()))
    print(
        f"{tally.seeds} seeds from {plan.first} ({tally.seeds / minutes:.0f} per minute), {tally.hours:.1f} virtual "
        f"hours, {tally.steps} steps, {faults}"
    )
    for reason in get_args(Reason) if any(PROFILES[name].improvement for name in plan.profiles) else ():
        rates = (f"{100 * tally.counts[f'{reason} actions {end}'] / tally.seeds:.1f} {end}" for end in ACTION_ENDS)
        print(f"{reason} actions per 100 seeds: {', '.join(rates)}")
    if any(PROFILES[name].combines_groups for name in plan.profiles):
        print(groups.describe_pairs(tally.pairs))
    print(tally.outcome)
    if untaken := list_untaken_actions(plan, tally):
        print(f"the planner never completed an action for: {', '.join(untaken)}")
    return 1 if tally.has_failed or untaken else 0


def list_untaken_actions(plan: Plan, tally: Tally) -> list[str]:
    """With enough seeds of `planner`, a reason without actions means that the laws no longer check it."""
    if "planner" not in plan.profiles or tally.seeds < MIN_PLANNER_SEEDS * len(plan.profiles):
        return []
    return [reason for reason in get_args(Reason) if not tally.counts[f"{reason} actions done"]]


def read_plan() -> Plan:
    parser = argparse.ArgumentParser(prog="./dev suite simulation", description="Simulate a fleet.")
    parser.add_argument("seconds", nargs="?", type=float, default=60.0, metavar="SECONDS")
    parser.add_argument("first", nargs="?", type=int, default=time.time_ns() % 1_000_000_007, metavar="SEED")
    parser.add_argument(
        "profiles", nargs="*", metavar="PROFILE", help=f"[default: all but everything] {', '.join(PROFILES)}"
    )
    parser.add_argument("--seeds", type=int, metavar="N", help="run N seeds of each profile, even if many fail")
    parser.add_argument("--processes", type=int, default=1, metavar="N", help="run in N processes [default: 1]")
    parser.add_argument("--postgres", action="store_true", help="store the state in a temporary PostgreSQL server")
    parser.add_argument(
        "--traits", nargs="*", metavar="NAME", help="use a pinned seed's traits instead of drawing them"
    )
    args = parser.parse_args()
    unknown = [name for name in args.profiles if name not in PROFILES]
    if unknown or args.processes < 1:
        parser.error(f"unknown profile {unknown[0]}" if unknown else "--processes: expected at least 1")
    supported = [
        name
        for name, profile in PROFILES.items()
        if not (args.postgres and (profile.max_rates.full or profile.restores))
    ]
    if unsupported := [name for name in args.profiles if name not in supported]:
        parser.error(f"--postgres: profile {unsupported[0]} fills or restores the disk, which needs SQLite")
    profiles = args.profiles or [name for name in supported if name in ROTATION]
    return Plan(args.first, profiles, args.seconds, args.seeds, args.processes, args.postgres, args.traits)


if __name__ == "__main__":
    raise SystemExit(main(read_plan()))
