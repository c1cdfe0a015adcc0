"""The run time of rmctl commands, compared with starting Python and importing the same libraries."""

from __future__ import annotations

import subprocess
import sys

from benchmarks.results import BenchmarkResult, interleaved
from tests.support.fleet import Fleet, a_fleet

ROUNDS = 25
RMCTL = (sys.executable, "-c", "import sys; from rmctl.cli.main import main; sys.exit(main())")
FLOOR = (sys.executable, "-c", "import typer, http.client, json")
TYPER = (sys.executable, "-c", "import typer")


def measure() -> list[BenchmarkResult]:
    with a_fleet() as fleet:
        fleet.server()
        return list(_run(fleet))


def _run(fleet: Fleet) -> list[BenchmarkResult]:
    environment = with_bytecode_cache(fleet)

    def run(*argv: str) -> int:
        subprocess.run(argv, env=environment, stdout=subprocess.DEVNULL, check=True)
        return 1

    for argv in (FLOOR, (*RMCTL, "get", "pools"), (*RMCTL, "get", "resources")):
        run(*argv)
    floor, typer, pools, everything, version = (
        1000 / rate
        for rate in interleaved(
            ROUNDS,
            lambda: run(*FLOOR),
            lambda: run(*TYPER),
            lambda: run(*RMCTL, "get", "pools"),
            lambda: run(*RMCTL, "get", "resources"),
            lambda: run(*RMCTL, "--version"),
        )
    )
    return [
        _result("client: get pools", pools, floor, "≤ 1.25 × its imports", 1.25),
        _result("client: get resources", everything, floor, "≤ 1.25 × its imports", 1.25),
        _result("client: --version", version, typer, "≤ 1.1 × import typer", 1.1),
    ]


def with_bytecode_cache(fleet: Fleet) -> dict[str, str]:
    """Return environment variables that enable bytecode caching, as in an installed rmctl."""
    environment = {**fleet.environment, "PYTHONPYCACHEPREFIX": str(fleet.directory / "bytecode")}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    return environment


def _result(name: str, measured: float, floor: float, goal: str, max_ratio: float) -> BenchmarkResult:
    return BenchmarkResult(
        name, f"{measured / floor:.2f} × ({measured:.0f} of {floor:.0f} ms)", goal, measured <= max_ratio * floor
    )
