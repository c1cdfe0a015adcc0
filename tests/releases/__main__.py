"""Releases bad and healthy versions of a web app behind the real edge, and checks which ones fall back.

A case is named RELEASE.MEMBERS.RATE, such as `hang.3.busy`. Any of these parts selects cases: `hang`, `1.quiet`,
`backup` or `slow-edge`. It needs root, ip and haproxy.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import signal
import sys
import time
import traceback
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from tests.releases.cases import Case, Harm, list_cases
from tests.releases.edge import Edge, an_edge
from tests.releases.trial import Options, Result, Trial
from tests.support.lan import PATH

STAGGER_SECONDS = 6
"""The sites share the edge's reloads. Much closer releases make it lag by half a minute on a busy host."""
ROW = "{:28} {:>7} {:>4}  {:9} {:14} {:>7} {:>7} {:>12} {:>12}  {}"


def main() -> int:
    arguments = parse_arguments()
    if os.geteuid() != 0 or not all(shutil.which(program, path=PATH) for program in ("ip", "haproxy")):
        raise SystemExit("this suite needs root, ip and haproxy: run `./dev setup` as root")
    cases = select_cases(arguments.cases)
    options = Options(arguments.seed, arguments.record)
    if options.recordings:
        options.recordings.mkdir(parents=True, exist_ok=True)
    print(f"{len(cases)} cases, seed {options.seed}", flush=True)
    started = time.monotonic()
    with ExitStack() as stack:
        kinds = {case.has_slow_edge for case in cases}
        edges = {is_slow: stack.enter_context(an_edge(is_slow=is_slow)) for is_slow in kinds}
        results = asyncio.run(run_cases(cases, edges, options, arguments.concurrency, arguments.stagger))
    return report(results, time.monotonic() - started)


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.releases", description=__doc__)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="default: all")
    parser.add_argument("--seed", type=int, default=0, help="for the requests' times, paths and addresses")
    parser.add_argument("--concurrency", type=int, default=24, help="cases at a time, besides those of the slow edge")
    parser.add_argument(
        "--stagger", type=float, default=STAGGER_SECONDS, metavar="SECONDS", help="the least time between starts"
    )
    parser.add_argument("--record", type=Path, metavar="DIRECTORY", help="write each case's requests and edge log")
    return parser.parse_args()


def select_cases(selectors: Sequence[str]) -> list[Case]:
    cases = list_cases()
    for selector in selectors:
        if not any(case.matches(selector) for case in cases):
            releases = ", ".join(dict.fromkeys(case.release.name for case in cases))
            raise SystemExit(f"no case matches {selector!r}; the releases are {releases}")
    return [case for case in cases if not selectors or any(map(case.matches, selectors))]


async def run_cases(
    cases: list[Case], edges: Mapping[bool, Edge], options: Options, concurrency: int, stagger_seconds: float
) -> list[Result]:
    # Jobs outlive their agent, so the edges must be shut down in order.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    slots = asyncio.Semaphore(concurrency)
    starting = asyncio.Lock()
    slow_edge_deployed = asyncio.Barrier(sum(case.has_slow_edge for case in cases) or 1)

    async def deploy_in_turn(trial: Trial) -> None:
        """A slow deploy shows that the host is short of CPU time, so it postpones the next case."""
        await starting.acquire()
        started = time.monotonic()
        try:
            await trial.deploy()
        finally:
            seconds = time.monotonic() - started
            asyncio.get_running_loop().call_later(max(stagger_seconds - seconds, seconds), starting.release)

    async def run_in_turn(trial: Trial) -> Result:
        async with slots:
            await deploy_in_turn(trial)
            result = await trial.release()
            await trial.delete()
            return result

    async def run_behind_slow_edge(trial: Trial) -> Result:
        try:
            await trial.deploy()
        finally:
            await slow_edge_deployed.wait()
        edges[True].slow_down()
        return await trial.release()

    async def run(case: Case, number: int) -> Result:
        trial = Trial(case, number, edges[case.has_slow_edge], options)
        try:
            result = await (run_behind_slow_edge(trial) if case.has_slow_edge else run_in_turn(trial))
        except Exception:
            result = Result(case, "error", output=traceback.format_exc())
        print(f"{case.name}: {result.outcome}", file=sys.stderr, flush=True)
        return result

    # The longest cases start first, so that the run does not end with a few stragglers.
    order = sorted(cases, key=lambda case: (-case.members, case.release.clients not in ("polls", "streams")))
    results = await asyncio.gather(*(run(case, number) for number, case in enumerate(order)))
    return sorted(results, key=lambda result: cases.index(result.case))


def report(results: Sequence[Result], seconds: float) -> int:
    failed = [each for each in results if each.problem]
    for result in failed:
        print(f"\n{result.case.name} {result.problem}:\n{result.output.rstrip()}")
    print()
    measures = ("REACHED", "SECONDS", "LAST FAILURE", "FAILED PAGES")
    print(ROW.format("RELEASE", "MEMBERS", "RATE", "OUTCOME", "VERDICT", *measures, "").rstrip())
    for result in results:
        print(format_row(result, f"FAILED: {result.problem}" if result in failed else ""))
    optional = [each for each in results if each.case.release.harm is Harm.PARTIAL and not each.case.must_fall_back]
    fell_back = sum(each.outcome == "fell back" for each in optional)
    print(
        f"{len(results) - len(failed)} of {len(results)} cases ok in {seconds:.0f} s; "
        f"{fell_back} of {len(optional)} other partial failures fell back"
    )
    return 1 if failed else 0


def format_row(result: Result, remark: str) -> str:
    case = result.case
    release = f"{case.release.name} (slow edge)" if case.has_slow_edge else case.release.name
    pages = f"{result.failed_pages} of {result.pages}"
    layout = ("backup" if case.has_backup else case.members, f"{case.rate:g}")
    measures = (result.reached, f"{result.seconds:.0f}", f"{result.recovery_seconds:.0f}", pages)
    return ROW.format(release, *layout, result.outcome, result.verdict or "-", *measures, remark).rstrip()


if __name__ == "__main__":
    sys.exit(main())
