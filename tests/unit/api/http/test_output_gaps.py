"""The log stream marks gaps where a node removed output before it was read."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from rmctl.api.http.operations.agent_log_reader import LogSource, NodeOutput, OutputReader
from rmctl.api.http.operations.job_logs import has_earlier
from rmctl.controllers.providers.agent_commands import ReadOutput
from rmctl.resources.records.effect import Applied

LINE = b"[rmctl: 7 bytes of output skipped: no longer retained on the node]\n"


def source(attempt: int, changed: float) -> LogSource:
    return LogSource("db1", f"u.1.{attempt}", attempt, changed - 1, changed, 9)


def read(chunks: list[tuple[bytes, int]], mark: str) -> bytes:
    def execute(node: str, command: ReadOutput, seconds: float) -> Applied:
        index = int(command.position or 0)
        data, removed = chunks[index]
        at_end = index + 1 == len(chunks)
        return Applied("", {"data": data, "removed": removed, "position": str(index + 1), "atEnd": at_end})

    async def collect() -> bytes:
        services: Any = SimpleNamespace(execute=execute, token=lambda: "t")
        output = NodeOutput(services, threads=None)  # every read succeeds, so the store is never asked
        reading = OutputReader(output, source(1, 5.0), ReadOutput("", "default", "j", "u"), mark)
        return b"".join([data async for data in reading.to_end()])

    return asyncio.run(collect())


@pytest.mark.parametrize(
    ("responses", "mark", "expected"),
    [
        ([(b"one\ntw", 0), (b"nine\n", 7)], "", b"one\ntw\n" + LINE + b"nine\n"),
        ([(b"one\n", 0), (b"nine\n", 7)], "", b"one\n" + LINE + b"nine\n"),
        ([(b"nine\n", 7)], "", LINE + b"nine\n"),
        ([(b"one\ntw", 0), (b"nine\n", 7)], "word", b"one\ntwword 7\nnine\n"),
    ],
)
def test_a_gap_marker_is_inserted_between_whole_lines(
    responses: list[tuple[bytes, int]], mark: str, expected: bytes
) -> None:
    assert read(responses, mark) == expected


@pytest.mark.parametrize(
    ("changed", "nodes", "earlier"),
    [((3.0, 9.0), ("a",), False), ((5.0, 9.0), ("a",), True), ((9.0,), ("a",), False), ((9.0,), ("a", "b"), True)],
)
def test_earlier_attempts_within_the_requested_time_range_are_detected(
    changed: tuple[float, ...], nodes: tuple[str, ...], earlier: bool
) -> None:
    sources = [source(attempt, at) for attempt, at in enumerate(changed, 1)]
    assert has_earlier(sources, nodes, since=4.0) is earlier
