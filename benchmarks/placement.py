"""Measures indexed placement against a linear scan, on 10,000 and 100,000 nodes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import cycle
from random import Random
from statistics import median
from time import thread_time
from typing import NamedTuple

from benchmarks.results import BenchmarkResult, percentile
from rmctl.placement import (
    Amounts,
    Claim,
    FleetView,
    NodeView,
    Placed,
    PoolPolicy,
    Request,
    TierPolicy,
    claim_for,
    place,
    plan,
)
from rmctl.placement.amounts import mean_utilization

WARM_UP = 500
POLICY = PoolPolicy(tiers=(TierPolicy(name="local"),))
MACHINES = ((4000, 16384), (8000, 32768), (16000, 65536))
SIZES = ((500, 512), (1000, 1024), (1000, 2048), (2000, 4096), (4000, 8192))
LABELS = ({}, {}, {}, {"rmctl/cap.nvenc": "*"})
PORTS = ((), (), ("8101/tcp",))


def a_fleet(nodes: int, random: Random) -> FleetView:
    """Build a half-full fleet with three node sizes and three zones. 10% of nodes have an encoder; 2% are cordoned."""
    fleet = FleetView()
    for number in range(nodes):
        name = f"node-{number:06}"
        vcpu, memory = random.choice(MACHINES)
        nvenc = {"rmctl/cap.nvenc": ("1", "system")} if random.random() < 0.1 else {}
        node = NodeView(
            name=name,
            pool="main",
            tier="local",
            zone=random.choice("abc"),
            labels=nvenc,
            no_schedule=("cordoned",) if random.random() < 0.02 else (),
            capacity=Amounts(vcpu, vcpu // 1000, memory),
        )
        claims = {}
        for slot in range(random.randrange(vcpu // 1500)):
            requested_vcpu, requested_memory = random.choice(SIZES[:3])
            claim = Claim(
                f"{name}/{slot}",
                name,
                f"default/old-{number}.primary.{slot}",
                Amounts(requested_vcpu, 0, requested_memory),
            )
            claims[claim.allocation] = claim
        fleet.put_node(node)
        for claim in claims.values():
            fleet.put_claim(claim)
    return fleet


def requests(random: Random) -> Iterator[Request]:
    """Yield requests forever, cycling through twenty different sets of requirements."""
    kinds = [
        (size, random.choice(LABELS), random.choice(PORTS), random.random() < 0.2) for size in SIZES for _ in range(4)
    ]
    for number, ((vcpu, memory), labels, ports, cores) in enumerate(cycle(kinds)):
        yield Request(
            owner=f"default/new-{number}.primary.encode",
            pool="main",
            bundle=f"new-{number}",
            role="primary",
            job="encode",
            amounts=Amounts(vcpu, 1 if cores else 0, memory),
            labels=labels,
            ports=ports,
        )


def brute_force(request: Request, members: Mapping[str, NodeView]) -> str | None:
    """Place a request by scanning every node, applying only the rules that matter for this fleet."""
    requested, ports, best = request.amounts, frozenset(request.ports), None
    for node in members.values():
        if node.no_schedule or any(node.label(key) is None for key in request.labels):
            continue
        used, capacity = node.used, node.capacity
        if (
            used[0] + requested[0] > capacity[0]
            or used[1] + requested[1] > capacity[1]
            or used[2] + requested[2] > capacity[2]
        ):
            continue
        if ports and not ports.isdisjoint(node.taken_ports):
            continue
        key = (-mean_utilization(requested, used, capacity), node.name)
        if best is None or key < best:
            best = key
    return None if best is None else best[1]


class PlacementRun(NamedTuple):
    """CPU seconds: the medians for the scan, the index and a write, and the 99th percentile for the index."""

    loop: float
    index: float
    p99: float
    write: float
    checks: int
    mismatches: int


def run(nodes: int, placements: int, checks: int) -> PlacementRun:
    """Place and remove jobs, periodically checking the index's choice against the linear scan."""
    random = Random(nodes)
    fleet, source = a_fleet(nodes, random), requests(random)
    members = fleet.index("main").members
    index_seconds: list[float] = []
    scan_seconds: list[float] = []
    writes: list[float] = []
    live: list[str] = []
    mismatches = 0
    for number in range(placements):
        request = next(source)
        began = thread_time()
        result = place(request, fleet, POLICY).outcome
        index_seconds.append(thread_time() - began)
        node = result.node if isinstance(result, Placed) else None
        if number % (placements // checks) == 0:
            began = thread_time()
            expected = brute_force(request, members)
            scan_seconds.append(thread_time() - began)
            mismatches += expected != node
        if node is not None:
            claim = claim_for(request, node, f"new/{number}")
            live.append(claim.allocation)
            began = thread_time()
            fleet.put_claim(claim)
            writes.append(thread_time() - began)
        if len(live) > 400:
            fleet.drop_claim(live.pop(random.randrange(len(live))))
    settled = index_seconds[WARM_UP:]
    return PlacementRun(
        median(scan_seconds), median(settled), percentile(settled, 0.99), median(writes), len(scan_seconds), mismatches
    )


def time_unschedulable(nodes: int) -> tuple[float, bool]:
    """Return the median time to explain an unschedulable request after a write, and whether the full plan agrees."""
    random = Random(nodes)
    fleet = a_fleet(nodes, random)
    request = replace(next(requests(random)), amounts=Amounts(20_000, 0, 1024), labels={"rmctl/cap.nvenc": "*"})
    seconds = []
    for number in range(400):
        fleet.put_claim(Claim("moving", f"node-{number:06}", "default/moving", Amounts(100, 0, 64)))
        began = thread_time()
        placement = place(request, fleet, POLICY)
        seconds.append(thread_time() - began)
    return median(seconds), placement.outcome == plan(request, fleet, POLICY).outcome


def measure() -> list[BenchmarkResult]:
    """Alternate between the linear scan and the index on the same fleet.

    The scan evicts the CPU caches, but runs too rarely to affect the index's 99th percentile.
    """
    small, large = run(10_000, 6_000, 20), run(100_000, 4_000, 10)
    growth = large.index / small.index
    unschedulable, same = time_unschedulable(10_000)
    mismatches, checks = small.mismatches + large.mismatches + (not same), small.checks + large.checks
    return [
        against_loop("placement: 10,000 nodes", small, 100),
        against_loop("placement: 100,000 nodes", large, 1000),
        BenchmarkResult("placement: 10,000 p99", f"{small.p99 * 1e6:.0f} µs", "≤ 100 µs", small.p99 <= 100e-6),
        BenchmarkResult("placement: 100,000 p99", f"{large.p99 * 1e6:.0f} µs", "-", None),
        BenchmarkResult("placement: growth", f"{growth:.2f} × from 10,000 to 100,000", "≤ 2 ×", growth <= 2),
        BenchmarkResult(
            "placement: unschedulable", f"{unschedulable * 1e6:.0f} µs at 10,000", "≤ 500 µs", unschedulable <= 500e-6
        ),
        BenchmarkResult("placement: view update", f"{small.write * 1e6:.0f} and {large.write * 1e6:.0f} µs", "-", None),
        BenchmarkResult("placement: same result", f"{checks + 1 - mismatches} of {checks + 1}", "all", mismatches == 0),
    ]


def against_loop(name: str, timings: PlacementRun, goal: float) -> BenchmarkResult:
    ratio = timings.loop / timings.index
    text = f"{ratio:.0f} × the scan: {timings.index * 1e6:.0f} µs, {timings.loop * 1e3:.1f} ms"
    return BenchmarkResult(name, text, f"≥ {goal:.0f} × the scan", ratio >= goal)
