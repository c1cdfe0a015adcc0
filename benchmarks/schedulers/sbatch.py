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
    ComparisonRow("first", "sbatch → first instruction", "ms", 2, "slurm"),
    ComparisonRow("array", f"array of {TASKS} → completed", "s", 3, "slurm"),
)


def measure(rounds: int = ROUNDS) -> Iterator[BenchmarkResult]:
    samples = run_alternately(_run, ["rmctl", "slurm"], rounds)
    yield from (compare(row, samples) for row in ROWS)
    for command in ("sbatch", "squeue"):
        ours, theirs = samples["rmctl", command], samples["slurm", command]
        ratio = ours.median / samples["rmctl", "get"].median
        text = f"{ours.describe('ms')}, {ratio:.2f} × get jobs; slurm {theirs.describe('ms')}"
        yield BenchmarkResult(command, text, f"≤ {MAX_CLIENT_RATIO} × rmctl get jobs", ratio <= MAX_CLIENT_RATIO)


def _run(system: str) -> dict[str, float]:
    from tests.slurm import debian, reference, subject

    record = {"rmctl": subject.record, "slurm": partial(reference.record, accounting=False)}[system]
    program, slots = Path(__file__).with_name("sbatch_user.py"), len(debian.NODES) * debian.CPUS_PER_NODE
    output = record({"timing": f"'{sys.executable}' -I '{program}' {TASKS} {slots} 2>&1"})["timing"]
    if not output.startswith("{"):
        raise RuntimeError(f"the measurement on {system} failed or timed out:\n{output}")
    return json.loads(output)
