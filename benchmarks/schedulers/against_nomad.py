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
        ComparisonRow("start.seconds", "100 × `sleep` until running", "s", 10),
        ComparisonRow("start.server", "the server's CPU time per started job", "ms", 1),
        ComparisonRow("job.memory", "memory per running job", "MiB", 30),
        ComparisonRow("stop.seconds", "stopping and deleting 200 jobs", "s", 2),
        ComparisonRow("drain.seconds", "draining 50 jobs", "s", 3),
        ComparisonRow("drain.moving", "that drain, after the command has returned", "s"),
        ComparisonRow("drain.server", "the server's CPU time per drained job", "ms", 0.5),
        ComparisonRow("list", "listing 200 jobs on the command line", "ms", 1),
        ComparisonRow("ready", "server start until ready", "s", 1.5),
        ComparisonRow("server.memory", "memory of an idle server", "MiB"),
        ComparisonRow("agent.memory", "memory of an idle agent", "MiB"),
    ),
    "placing": (
        ComparisonRow("place.seconds", "placing and recording 1,000 jobs", "s", 1.1),
        ComparisonRow("place.server", "the server's CPU time per placed job", "ms", 1.1),
    ),
    "control-plane": (
        ComparisonRow("batch.seconds", "1,000 bundles placed, in one request", "s", 1.5),
        ComparisonRow("singly.seconds", "1,000 bundles placed, one request each", "s", 1),
        ComparisonRow("delete.seconds", "1,000 bundles deleted", "s", 0.5),
        ComparisonRow("array.seconds", "an array of 1,000 placed", "s", 5),
    ),
}


def measure(rounds: int = ROUNDS) -> Iterator[BenchmarkResult]:
    for scenario, rows in ROWS.items():
        yield from compare_scenario(scenario, rows, rounds)
