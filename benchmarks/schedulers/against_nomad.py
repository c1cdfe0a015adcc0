"""The rows that compare rmctl with Nomad. `schedulers.against_nomad=ROUNDS` measures only these."""

from __future__ import annotations

from collections.abc import Iterator

from benchmarks.results import BenchmarkResult
from benchmarks.schedulers.comparison import ROUNDS, ComparisonRow, compare_scenario

ROWS = {
    "processes": (
        ComparisonRow("first", "one job, from the request to its first instruction", "ms", 5),
        ComparisonRow("true.seconds", "200 × `true` until completed", "s", 6),
        ComparisonRow("true.cpu", "CPU time per completed job", "ms", 6),
        ComparisonRow("start.seconds", "100 × `sleep` until running", "s"),
        ComparisonRow("start.server", "the server's CPU time per started job", "ms"),
        ComparisonRow("job.memory", "memory per running job", "MiB", 30),
        ComparisonRow("stop.seconds", "stopping and deleting 200 jobs", "s", 2),
        ComparisonRow("drain.seconds", "draining 50 jobs", "s"),
        ComparisonRow("drain.moving", "that drain, after the command has returned", "s"),
        ComparisonRow("drain.server", "the server's CPU time per drained job", "ms"),
        ComparisonRow("list", "listing 200 jobs on the command line", "ms", 1),
        ComparisonRow("ready", "server start until ready", "s"),
        ComparisonRow("server.memory", "memory of an idle server", "MiB"),
        ComparisonRow("agent.memory", "memory of an idle agent", "MiB"),
    ),
    "placing": (
        ComparisonRow("place.seconds", "placing and recording 1,000 jobs", "s"),
        ComparisonRow("place.server", "the server's CPU time per placed job", "ms"),
    ),
    "control-plane": (
        ComparisonRow("batch.seconds", "1,000 bundles placed, in one request", "s"),
        ComparisonRow("singly.seconds", "1,000 bundles placed, one request each", "s"),
        ComparisonRow("delete.seconds", "1,000 bundles deleted", "s"),
        ComparisonRow("array.seconds", "an array of 1,000 placed", "s"),
    ),
}


def measure(rounds: int = ROUNDS) -> Iterator[BenchmarkResult]:
    for scenario, rows in ROWS.items():
        yield from compare_scenario(scenario, rows, rounds)
