"""A pytest plugin that reports the time and CPU time of each test file: `./dev test --timings 30`."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import suppress
from dataclasses import dataclass

import psutil
import pytest


@dataclass
class Cost:
    seconds: float = 0.0
    cpu_seconds: float = 0.0
    tests: int = 0


class Timings:
    """Each worker measures its own process tree, and attaches the cost to the report of a file's last test."""

    def __init__(self, rows: int) -> None:
        self._rows = rows
        self._costs: defaultdict[str, Cost] = defaultdict(Cost)
        self._clock, self._cpu_clock = 0.0, 0.0
        self._is_last_in_file = False

    def pytest_collection_finish(self) -> None:
        self._lap()

    def pytest_runtest_teardown(self, item: pytest.Item, nextitem: pytest.Item | None) -> None:
        self._is_last_in_file = nextitem is None or nextitem.path != item.path

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if call.when == "teardown" and self._is_last_in_file:
            report.lap = self._lap()
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.when == "teardown":
            cost = self._costs[report.fspath]
            seconds, cpu_seconds = getattr(report, "lap", (0.0, 0.0))
            cost.seconds += seconds
            cost.cpu_seconds += cpu_seconds
            cost.tests += 1

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        ranked = sorted(self._costs.items(), key=lambda entry: -entry[1].cpu_seconds)
        total = Cost(*(sum(getattr(cost, name) for _, cost in ranked) for name in ("seconds", "cpu_seconds", "tests")))
        terminalreporter.line(f"\n{'CPU':>7} {'TIME':>7} {'TESTS':>6}  FILE")
        for name, cost in (*ranked[: self._rows], (f"all {len(ranked)} files", total)):
            terminalreporter.line(f"{cost.cpu_seconds:6.1f}s {cost.seconds:6.1f}s {cost.tests:6}  {name}")

    def _lap(self) -> tuple[float, float]:
        before, cpu_before = self._clock, self._cpu_clock
        self._clock, self._cpu_clock = time.perf_counter(), tree_cpu_seconds()
        return self._clock - before, max(self._cpu_clock - cpu_before, 0.0)


def tree_cpu_seconds() -> float:
    """The CPU time of this process and its descendants, alive or reaped. Daemons such as PostgreSQL are missed."""
    own, total = psutil.Process(), 0.0
    for process in (own, *own.children(recursive=True)):
        with suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--timings", type=int, metavar="N", help="list the N test files that use the most CPU time")


def pytest_configure(config: pytest.Config) -> None:
    if rows := config.getoption("--timings"):
        config.pluginmanager.register(Timings(rows))
