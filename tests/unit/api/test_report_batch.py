"""Reports of many nodes share their writes, and none is stored after one of the same stream that was not."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial

from rmctl.api.agents.batching import Batcher
from rmctl.api.agents.reports import Report, ReportResult
from rmctl.api.agents.service import store_reports
from rmctl.resources.records.agent_report import Instance


class Stream:
    def __init__(self) -> None:
        self.failed = False
        self.answers: list[tuple[int, str]] = []

    def stored(self, seq: int, answer: ReportResult) -> None:
        self.failed = self.failed or answer is not None
        self.answers.append((seq, "" if answer is None else str(answer)))

    def acknowledge(self) -> None:
        self.answers.append((0, "acknowledged"))


def a_report(node: str, seq: int) -> Report:
    return Report(node, seq, Instance("u", "i", "primary", node, 1, "ready"))


async def write_in_turns(rounds: Sequence[Sequence[tuple[Stream, Report]]], failing: Report) -> list[list[str]]:
    """Add the reports of each round while the last one is written; returns what was written together."""
    writes: list[list[str]] = []
    left = list(rounds)
    written = asyncio.Event()

    def add() -> None:
        for stream, report in left.pop(0) if left else ():
            batch.add((report, stream))

    async def write(reports: Sequence[Report]) -> list[ReportResult]:
        writes.append([f"{report.node} {report.seq}" for report in reports])
        add()
        if not batch._pending:
            written.set()
        return [OSError("no") if report == failing else None for report in reports]

    batch = Batcher(partial(store_reports, write))
    add()
    task = asyncio.create_task(batch.run())
    await written.wait()
    await asyncio.sleep(0)  # the streams are told before the batch waits again
    task.cancel()
    return writes


def test_reports_that_arrive_during_a_write_share_the_next_one() -> None:
    a, b = Stream(), Stream()
    rounds = [[(a, a_report("a", 1))], [(a, a_report("a", 2)), (b, a_report("b", 1)), (a, a_report("a", 3))]]
    writes = asyncio.run(write_in_turns(rounds, failing=a_report("none", 1)))
    assert writes == [["a 1"], ["a 2", "b 1", "a 3"]]
    assert a.answers == [(1, ""), (0, "acknowledged"), (2, ""), (3, ""), (0, "acknowledged")]


def test_no_report_is_stored_after_one_of_its_stream_that_failed() -> None:
    """The node sends everything again that follows the last acknowledged number."""
    a, b = Stream(), Stream()
    rounds = [[(a, a_report("a", 1))], [(a, a_report("a", 2)), (b, a_report("b", 1))]]
    writes = asyncio.run(write_in_turns(rounds, failing=a_report("a", 1)))
    assert writes == [["a 1"], ["b 1"]]
    assert [text for _, text in b.answers] == ["", "acknowledged"]
    assert (2, "an earlier report could not be stored") in a.answers
