"""The suites that are too long or too random for CI: `./dev night [SUITE]...`.

Prints one table, and exits 1 if a suite fails. Each suite's output goes to a file in `.night`.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import psutil

from tests import defects, engine_versions, mutants, python_versions, restic_versions
from tests.explore.fleets import FLEETS

ROOT = Path(__file__).resolve().parents[1]
MAX_MINUTES = 80
MAX_BACKGROUND_SUITES = 6
IN_BACKGROUND = 0
NIGHTS_PER_DEFECT_CYCLE = 4
NIGHTS_PER_FLEET_CYCLE = 4
NIGHTS_PER_MUTANT_CYCLE = 21
NIGHTS_PER_RESTIC_CYCLE = 7
NIGHTS_PER_TEST_CYCLE = 14
RELEASE_CYCLE = (("1.busy",), ("3.busy", "backup"), ("1.quiet", "slow-edge"), ("3.quiet",))
STOP_GRACE_SECONDS = 5
OTHER_IMAGES = "tests/e2e/setup/test_setup_on_other_images.py"
"""These tests are skipped on any Python but 3.11."""


class Suite(NamedTuple):
    """`minutes` is the suite's share of `MAX_MINUTES`. It may also use whatever the earlier suites left.

    A suite with `IN_BACKGROUND` takes no share. It runs beside the later suites, and has until the end of the night.
    """

    name: str
    minutes: float
    arguments: Sequence[str]
    environment: Mapping[str, str] = {}


class Result(NamedTuple):
    name: str
    outcome: str
    seconds: float
    last_line: str


def suites(day: int, seed: int) -> list[Suite]:
    """`day` selects a part of each long list, such as the defects, the journeys and the full-size tests."""
    some_defects = defects.listed()[day % NIGHTS_PER_DEFECT_CYCLE :: NIGHTS_PER_DEFECT_CYCLE]
    some_mutants = mutants.listed()[day % NIGHTS_PER_MUTANT_CYCLE :: NIGHTS_PER_MUTANT_CYCLE]
    some_files = list_test_files()[day % NIGHTS_PER_TEST_CYCLE :: NIGHTS_PER_TEST_CYCLE]
    some_backups = restic_versions.list_tests()[day % NIGHTS_PER_RESTIC_CYCLE :: NIGHTS_PER_RESTIC_CYCLE]
    some_fleets = list(FLEETS)[day % NIGHTS_PER_FLEET_CYCLE :: NIGHTS_PER_FLEET_CYCLE]
    engines = list(engine_versions.DOCKER_STORES)
    some_releases = RELEASE_CYCLE[day % len(RELEASE_CYCLE)]
    journeys = list_journeys()
    lap, journey = divmod(day, len(journeys))
    pytest = ("pytest", "-q", "--dist", "worksteal")
    on_conda = [("tests.python_versions", version, *pytest[1:]) for version in python_versions.VERSIONS]
    # Each journey moves on to the next Python whenever its turn comes again.
    journey_pytest = (pytest, *on_conda)[(lap + journey) % (1 + len(on_conda))]
    shuffled = ("--random-order", f"--random-order-seed={seed}")
    database = ("--postgres",) if day % 2 else ()
    return [
        # This suite has limits in seconds, so it fails on a busy host. It is first, to report that early.
        Suite("overload", 4, ("tests.overload",)),
        # The fleet mostly waits, so it runs beside the next three suites. Its set-up and last healing come on top.
        Suite("day", IN_BACKGROUND, ("tests.day", "10", str(seed), *database)),
        Suite("simulation", 4, ("tests.simulation", "150", str(seed), "--processes", "2")),
        Suite("defects", 7.5, ("tests.defects", *(defect.name for defect in some_defects))),
        Suite("crash", 8, ("tests.crash", "1", "--agent-stride", "40")),
        # Each profile's share of `simulation` is too few seeds for the planner to take every kind of action.
        Suite("planner", IN_BACKGROUND, ("tests.simulation", "--seeds", "60", "0", str(seed), "planner")),
        # The search keeps one core busy, so it starts well before the other suite that does.
        Suite("explore", IN_BACKGROUND, ("tests.explore", "--depth", "3", *some_fleets)),
        Suite("soak-agent", 5, ("tests.soak", "agent", "--jobs", "2000")),
        # A time limit would leave a slow host with too few seeds for `MAX_LAW_SHARE` to apply.
        Suite("everything", IN_BACKGROUND, ("tests.simulation", "--seeds", "10", "0", str(seed), "everything")),
        Suite("week", IN_BACKGROUND, ("tests.week",)),
        Suite("month", IN_BACKGROUND, ("tests.month",)),
        Suite("engines", IN_BACKGROUND, ("tests.engine_versions", engines[day % len(engines)])),
        Suite("slurm", 5, ("tests.slurm",)),
        # This soak keeps one core busy. The suites below it tolerate that.
        Suite("soak-server", IN_BACKGROUND, ("tests.soak", "server", "--jobs", "10000")),
        Suite("restic", IN_BACKGROUND, ("tests.restic_versions", *some_backups)),
        # The tests that must catch a night's mutants run one at a time, and their length varies widely between nights.
        Suite("mutants", IN_BACKGROUND, ("tests.mutants", *(mutant.name for mutant in some_mutants))),
        Suite("powerloss", 3, ("tests.powerloss", "1000", str(seed))),
        Suite("journey", IN_BACKGROUND, (*journey_pytest, "-n", "0", "-s", journeys[journey])),
        Suite("years", IN_BACKGROUND, (*pytest, "-n", "0", "--all", "tests/years")),
        # An edge that is short of CPU time lags, so the releases are further apart than when this suite runs alone.
        Suite("releases", IN_BACKGROUND, ("tests.releases", "--seed", str(seed), "--stagger", "20", *some_releases)),
        Suite("manual", 3, ("sphinx", "-E", "-W", "--keep-going", "docs", ".docs")),
        Suite("guides", 4.5, ("docs.tools.page_commands", "--night")),
        Suite("proxies", IN_BACKGROUND, ("tests.proxy_versions",)),
        Suite("github", IN_BACKGROUND, ("tests.github_description",)),
        Suite("pythons", IN_BACKGROUND, (*on_conda[day % len(on_conda)], "-n", "0")),
        Suite("images", IN_BACKGROUND, ("tests.python_versions", "3.11", "-q", "-n", "0", "--all", OTHER_IMAGES)),
        Suite("failover", 4.5, ("tests.failover", "90", "10", str(seed))),
        Suite("executed", 7, (*pytest, "-n", "3"), {"RMCTL_EXEC": "1"}),
        Suite("tests", 24, (*pytest, "-n", "6", "--all", *shuffled, *some_files), {"RMCTL_WHOLE": "1"}),
    ]


def list_test_files() -> list[str]:
    """Return the files that have no suite of their own."""
    files = (path for path in (ROOT / "tests").rglob("test_*.py") if path.parent.name not in ("journeys", "years"))
    return sorted(str(path.relative_to(ROOT)) for path in files)


def list_journeys() -> list[str]:
    return sorted(str(path.relative_to(ROOT)) for path in (ROOT / "tests/journeys").glob("test_*.py"))


def main(names: Sequence[str]) -> int:
    seed = time.time_ns() % 1_000_000_007
    listed = suites(datetime.now(UTC).toordinal(), seed)
    if unknown := set(names) - {suite.name for suite in listed}:
        usage = f"usage: ./dev night [{'|'.join(suite.name for suite in listed)}]..."
        print(usage if unknown & {"-h", "--help"} else f"unknown suite {min(unknown)!r}\n{usage}", file=sys.stderr)
        return 64
    print(f"seed {seed}; the output of each suite is in .night/")
    return report(run_all([suite for suite in listed if not names or suite.name in names], ROOT / ".night"))


def report(results: Iterator[Result]) -> int:
    """Print each row as soon as it is known, and return the exit code."""
    print(f"{'SUITE':12} {'RESULT':9} {'TIME':>6}  LAST LINE", flush=True)
    failed, started = False, time.monotonic()
    for name, outcome, seconds, last_line in results:
        print(f"{name:12} {outcome:9} {_minutes(seconds):>6}  {last_line[:90]}", flush=True)
        failed |= outcome != "ok"
    print(f"{'all':12} {'FAILED' if failed else 'ok':9} {_minutes(time.monotonic() - started):>6}")
    return 1 if failed else 0


def run_all(selected: Sequence[Suite], logs: Path) -> Iterator[Result]:
    logs.mkdir(exist_ok=True)
    deadline, background = time.monotonic(), []
    end_of_night = deadline + MAX_MINUTES * 60
    with ThreadPoolExecutor(MAX_BACKGROUND_SUITES) as pool:
        for suite in selected:
            log = logs / f"{suite.name}.log"
            if suite.minutes == IN_BACKGROUND:
                background.append(pool.submit(run, suite, end_of_night, log))
            else:
                deadline += suite.minutes * 60
                yield run(suite, deadline, log)
        yield from (future.result() for future in background)


def run(suite: Suite, deadline: float, log: Path) -> Result:
    started = time.monotonic()
    command = [sys.executable, "-u", "-m", *suite.arguments]
    with log.open("w") as output:
        print(*(f"{name}={value}" for name, value in suite.environment.items()), "python", *command[2:], file=output)
        output.flush()
        streams = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output}
        process = psutil.Popen(command, cwd=ROOT, env={**os.environ, **suite.environment}, **streams)
        try:
            outcome = "FAILED" if process.wait(max(deadline - started, 0)) else "ok"
        except psutil.TimeoutExpired:
            outcome = "TIMED OUT"
            _stop_tree(process)
    return Result(suite.name, outcome, time.monotonic() - started, log.read_text(errors="replace").splitlines()[-1])


def _stop_tree(root: psutil.Popen) -> None:
    """Stop a suite with its servers and agents, which would otherwise slow down the next suite."""
    processes = [root, *root.children(recursive=True)]
    for stop in (psutil.Process.terminate, psutil.Process.kill):
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                stop(process)
        _, processes = psutil.wait_procs(processes, STOP_GRACE_SECONDS)
    root.wait()


def _minutes(seconds: float) -> str:
    return f"{seconds // 60:.0f}:{int(seconds % 60):02}"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
