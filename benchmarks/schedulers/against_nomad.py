"""The rows that compare rmctl with Nomad. `schedulers.against_nomad=ROUNDS` measures only these."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.results import BenchmarkResult
from benchmarks.schedulers.comparison import ROUNDS, ComparisonRow, compare_scenario

ROWS = {
    "processes": (
        ComparisonRow("first", "one job → first instruction", "ms", 5),
        ComparisonRow("true.seconds", "200 × true → completed", "s", 6),
        ComparisonRow("true.cpu", "  CPU time per job", "ms", 6),
        ComparisonRow("start.seconds", "100 × sleep → running", "s", 10),
        ComparisonRow("start.server", "  server CPU time per job", "ms", 1),
        ComparisonRow("job.memory", "memory per running job", "MiB", 30),
        ComparisonRow("stop.seconds", "stop and delete 200", "s", 2),
        ComparisonRow("drain.seconds", "drain 50", "s", 3),
        ComparisonRow("drain.moving", "  after the command returns", "s"),
        ComparisonRow("drain.server", "  server CPU time per job", "ms", 0.5),
        ComparisonRow("list", "list 200 jobs", "ms", 1),
        ComparisonRow("ready", "server start → ready", "s", 1.5),
        ComparisonRow("server.memory", "idle server", "MiB"),
        ComparisonRow("agent.memory", "idle agent", "MiB"),
    ),
    "placing": (
        ComparisonRow("place.seconds", "1,000 only placed", "s", 1.1),
        ComparisonRow("place.server", "  server CPU time per job", "ms", 1.1),
    ),
    "control-plane": (
        ComparisonRow("batch.seconds", "1,000 placed, one request", "s", 1.5),
        ComparisonRow("singly.seconds", "1,000 placed, a request each", "s", 1),
        ComparisonRow("delete.seconds", "1,000 deleted", "s", 0.5),
        ComparisonRow("array.seconds", "an array of 1,000 placed", "s", 5),
    ),
}


def measure(rounds: int = ROUNDS) -> Iterator[BenchmarkResult]:
    for scenario, rows in ROWS.items():
        yield from compare_scenario(scenario, rows, rounds)
