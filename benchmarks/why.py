"""Measures the server's CPU time for `rmctl why` on an unschedulable job, with 10,000 nodes."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from random import Random
from statistics import median
from time import thread_time

from benchmarks.placement import POLICY, a_fleet, requests
from benchmarks.results import BenchmarkResult
from rmctl.placement import Amounts, FleetView, Request
from rmctl.placement.explain.suggestions import would_fit
from rmctl.placement.explain.trace import trace_of
from rmctl.placement.planner import plan

ROUNDS = 3


def measure(nodes: int = 10_000) -> Iterator[BenchmarkResult]:
    random = Random(nodes)
    fleet = a_fleet(nodes, random)
    plain = replace(next(requests(random)), labels={}, ports=())
    for name, request in {
        "too large": replace(plain, amounts=Amounts(20_000, 0, 1024)),
        "no such label": replace(plain, labels={"rmctl/cap.sdi": "*"}),
    }.items():
        seconds = median(_explain(request, fleet) for _ in range(ROUNDS))
        yield BenchmarkResult(f"why: {name}", f"{seconds:.2f} s at {nodes:,} nodes")


def _explain(request: Request, fleet: FleetView) -> float:
    """Explain a request as the server does, on a copy of the view that has no index yet."""
    began = thread_time()
    view = fleet.copy()
    assert trace_of(plan(request, view, POLICY), request, view, POLICY).outcome == "unschedulable"
    assert would_fit(request, view, POLICY)
    return thread_time() - began
