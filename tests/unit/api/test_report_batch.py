"""Reports from many nodes are written in batches, and a failed report blocks the rest of its stream."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from rmctl.api.agents.batching import Batcher
from rmctl.api.agents.reports import ReportResult, SequencedReport
from rmctl.api.agents.service import store_reports
from rmctl.resources.records.agent_report import Instance


class Stream:
    def __init__(self) -> None:
        self.failed = False
        self.results: list[tuple[int, str]] = []

    def stored(self, seq: int, result: ReportResult) -> None:
        self.failed = self.failed or result is not None
        self.results.append((seq, "" if result is None else str(result)))

    def acknowledge(self) -> None:
        self.results.append((0, "acknowledged"))


def a_report(node: str, seq: int) -> SequencedReport:
    return SequencedReport(node, seq, Instance("u", "i", "primary", node, 1, "ready"))


async def write_in_turns(
    rounds: Sequence[Sequence[tuple[Stream, SequencedReport]]], failing: SequencedReport
) -> list[list[str]]:
    """Add each round's reports while the previous round is being written, and return the batches."""
    writes: list[list[str]] = []
    remaining = list(rounds)
    written = asyncio.Event()

    def add() -> None:
        for stream, report in remaining.pop(0) if remaining else ():
            batch.add((report, stream))

    async def write(reports: Sequence[SequencedReport]) -> list[ReportResult]:
        writes.append([f"{report.node} {report.seq}" for report in reports])
        add()
        if not batch._pending:
            written.set()
        return [OSError("no") if report == failing else None for report in reports]

    batch = Batcher(partial(store_reports, write))
    add()
    task = asyncio.create_task(batch.run())
    await written.wait()
    await asyncio.sleep(0)  # let the batcher notify the streams
    task.cancel()
    return writes


def test_reports_that_arrive_during_a_write_share_the_next_one() -> None:
    a, b = Stream(), Stream()
    rounds = [[(a, a_report("a", 1))], [(a, a_report("a", 2)), (b, a_report("b", 1)), (a, a_report("a", 3))]]
    writes = asyncio.run(write_in_turns(rounds, failing=a_report("none", 1)))
    assert writes == [["a 1"], ["a 2", "b 1", "a 3"]]
    assert a.results == [(1, ""), (0, "acknowledged"), (2, ""), (3, ""), (0, "acknowledged")]


def test_a_failed_report_blocks_later_reports_from_the_same_stream() -> None:
    """The node resends everything after the last acknowledged sequence number."""
    a, b = Stream(), Stream()
    rounds = [[(a, a_report("a", 1))], [(a, a_report("a", 2)), (b, a_report("b", 1))]]
    writes = asyncio.run(write_in_turns(rounds, failing=a_report("a", 1)))
    assert writes == [["a 1"], ["b 1"]]
    assert [text for _, text in b.results] == ["", "acknowledged"]
    assert (2, "an earlier report could not be stored") in a.results
