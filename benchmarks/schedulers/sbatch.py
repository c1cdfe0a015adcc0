"""Compares rmctl's owner nodes with Debian's Slurm, through the same commands."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from benchmarks.results import BenchmarkResult
from benchmarks.schedulers.comparison import ROUNDS, ComparisonRow, compare, run_alternately

TASKS = 200
MAX_CLIENT_RATIO = 1.2
ROWS = (
    ComparisonRow("first", "from `sbatch` to the script's first instruction", "ms", 2, "slurm"),
    ComparisonRow("array", f"an array of {TASKS} empty tasks until completed", "s", 3, "slurm"),
)


def measure(rounds: int = ROUNDS) -> Iterator[BenchmarkResult]:
    samples = run_alternately(_run, ["rmctl", "slurm"], rounds)
    yield from (compare(row, samples) for row in ROWS)
    for command in ("sbatch", "squeue"):
        result = compare(ComparisonRow(command, f"`{command}`", "ms", peer="slurm"), samples)
        ratio = samples["rmctl", command].median / samples["rmctl", "get"].median
        yield result._replace(
            measured=f"{result.measured}; {ratio:.2f} × get jobs",
            goal=f"≤ {MAX_CLIENT_RATIO} × rmctl get jobs",
            ok=ratio <= MAX_CLIENT_RATIO,
        )


def _run(system: str) -> dict[str, float]:
    from tests.slurm import debian, reference, subject

    record = {"rmctl": subject.record, "slurm": partial(reference.record, accounting=False)}[system]
    program, slots = Path(__file__).with_name("sbatch_user.py"), len(debian.NODES) * debian.CPUS_PER_NODE
    output = record({"timing": f"'{sys.executable}' -I '{program}' {TASKS} {slots} 2>&1"})["timing"]
    if not output.startswith("{"):
        raise RuntimeError(f"the measurement on {system} failed or timed out:\n{output}")
    return json.loads(output)
