"""Measures GPU placement on 10,000 nodes with eight GPUs each, compared with the full plan."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from statistics import median
from time import thread_time

from benchmarks.results import BenchmarkResult, percentile
from rmctl.placement import (
    Amounts,
    Ask,
    Claim,
    DeviceView,
    FleetView,
    NodeView,
    Placed,
    PoolPolicy,
    Request,
    TierPolicy,
    claim_for,
    node_devices,
    place,
    plan,
)
from rmctl.resources.selectors import parse_devices

NODES, GPUS_PER_NODE, WARM_UP, ROUNDS, CHECKED_PLACEMENTS = 10_000, 8, 200, 1_200, 6
POLICY = PoolPolicy(tiers=(TierPolicy(name="local"),))
MODELS = (("H100", "80"), ("A100", "40"), ("L4", "24"))
REQUEST_SHAPES = (
    (1, "gpuModel = H100", "any"),
    (2, "vramGiB >= 40", "nvlink-all"),
    (4, "gpuModel in (H100, A100)", "nvlink-all"),
    (8, "gpuModel = H100", "nvlink-all"),
)


def a_node(name: str, random: Random) -> NodeView:
    """Build a node with eight identical GPUs. NVLink connects all eight H100s, A100s in groups of four, and no L4s."""
    kind = random.randrange(3)
    model, vram = MODELS[kind]
    gpus = [
        DeviceView(f"{name}-{at}", "gpu", (("gpuModel", model), ("vramGiB", vram)), at // 4, position=at)
        for at in range(GPUS_PER_NODE)
    ]
    links = {
        (gpus[a].id, gpus[b].id): "NV4" if kind == 0 or (kind == 1 and a // 4 == b // 4) else "PHB"
        for a in range(GPUS_PER_NODE)
        for b in range(a + 1, GPUS_PER_NODE)
    }
    capacity = Amounts(64_000, 64, 1 << 19)
    return NodeView(
        name=name,
        pool="main",
        tier="local",
        zone=random.choice("abc"),
        capacity=capacity,
        board=node_devices(gpus, links),
    )


def a_fleet(random: Random) -> FleetView:
    fleet = FleetView()
    for number in range(NODES):
        name = f"n{number:05}"
        fleet.put_node(a_node(name, random))
        for slot in range(random.randrange(5)):
            gpus = random.sample(range(GPUS_PER_NODE), random.choice((1, 1, 2)))
            amounts = Amounts(random.choice((1000, 2000, 4000)), 0, 1024)
            devices = tuple((f"{name}-{card}", 1000) for card in gpus)
            fleet.put_claim(
                Claim(f"{name}/{slot}", name, f"default/o{number}.primary.{slot}", amounts, devices=devices)
            )
    return fleet


def a_request(number: int, count: int, selector: str, topology: str, **window: float) -> Request:
    device_request = Ask("gpu", count, selector=parse_devices(selector), topology=topology)  # type: ignore[arg-type]
    return Request(
        owner=f"default/q{number}.primary.e", pool="main", bundle=f"q{number}", role="primary", job="e",
        amounts=Amounts(4000, 0, 2048), devices=(device_request,), **window,
    )  # fmt: skip


def timed(request: Request, fleet: FleetView, planner: Callable[..., object]) -> tuple[float, object]:
    began = thread_time()
    placement = planner(request, fleet, POLICY)
    return thread_time() - began, placement.outcome  # type: ignore[attr-defined]


def measure() -> list[BenchmarkResult]:
    """Place long-running jobs, and check a sample of the results against the full plan."""
    fleet = a_fleet(Random(5))
    index_seconds: list[float] = []
    plan_seconds: list[float] = []
    mismatches = 0
    for number in range(ROUNDS):
        request = a_request(number, *REQUEST_SHAPES[number % len(REQUEST_SHAPES)])
        seconds, result = timed(request, fleet, place)
        index_seconds.append(seconds)
        if number % (ROUNDS // CHECKED_PLACEMENTS) == 0:
            seconds, planned = timed(request, fleet, plan)
            plan_seconds.append(seconds)
            mismatches += planned != result
        if isinstance(result, Placed):
            fleet.put_claim(claim_for(request, result.node, f"new/{number}", result.devices))
    placed = median(index_seconds[WARM_UP:])
    failed, same = time_unschedulable(fleet)
    window, slowest, no_window, windows_right = time_windows(fleet)
    mismatches += (not same) + (not windows_right)
    return [
        BenchmarkResult(
            "gpu: placed",
            f"{placed * 1e6:.0f} µs, full plan {median(plan_seconds) * 1e3:.0f} ms",
            "≤ 150 µs",
            placed <= 150e-6,
        ),
        BenchmarkResult("gpu: unschedulable", f"{failed * 1e6:.0f} µs", "≤ 500 µs", failed <= 500e-6),
        BenchmarkResult(
            "gpu: any future window",
            f"{window * 1e6:.0f} µs, p90 {slowest * 1e6:.0f} µs",
            "≤ 1000 µs",
            window <= 1e-3,
        ),
        BenchmarkResult("gpu: no free window", f"{no_window * 1e6:.0f} µs", "≤ 1000 µs", no_window <= 1e-3),
        BenchmarkResult(
            "gpu: same result",
            f"{CHECKED_PLACEMENTS + 2 - mismatches} of {CHECKED_PLACEMENTS + 2}",
            "all",
            mismatches == 0,
        ),
    ]


def time_unschedulable(fleet: FleetView) -> tuple[float, bool]:
    """Return the median time to explain an unschedulable request, and whether the full plan agrees."""
    seconds = []
    for number in range(ROUNDS // 4):
        request = a_request(number, 8, "gpuModel = L4", "nvlink-all")
        seconds.append(timed(request, fleet, place)[0])
        claim = fleet.claim(f"new/{number}")
        if claim is not None:
            fleet.drop_claim(claim.allocation)
            fleet.put_claim(claim)
    return median(seconds), place(request, fleet, POLICY).outcome == plan(request, fleet, POLICY).outcome


def time_windows(fleet: FleetView) -> tuple[float, float, float, bool]:
    """Time placements in future windows. Each request has its own window, and each node has three future bookings."""
    random = Random(7)
    for number in range(NODES):
        name = f"n{number:05}"
        for slot in range(3):
            start = random.uniform(0, 100_000)
            gpus = random.sample(range(GPUS_PER_NODE), random.choice((1, 2, 4)))
            devices = tuple((f"{name}-{card}", 1000) for card in gpus)
            owner = f"default/r{number}-{slot}"
            end = start + random.uniform(1_000, 30_000)
            fleet.put_claim(Claim(f"{name}/r{slot}", name, owner, Amounts(), devices=devices, start=start, end=end))

    def windowed_request(number: int, count: int, selector: str) -> Request:
        start = random.uniform(0, 90_000)
        return a_request(number, count, selector, "nvlink-all", start=start, end=start + random.uniform(100, 20_000))

    placed = [timed(windowed_request(number, 2, "gpuModel = H100"), fleet, place)[0] for number in range(60)][1:]
    unschedulable = [timed(windowed_request(number, 8, "gpuModel = L4"), fleet, place)[0] for number in range(60)][1:]
    fitting, impossible = windowed_request(0, 4, "gpuModel in (H100, A100)"), windowed_request(0, 8, "gpuModel = L4")
    same = [
        place(request, fleet, POLICY).outcome == plan(request, fleet, POLICY).outcome
        for request in (fitting, impossible)
    ]
    return median(placed), percentile(placed, 0.9), median(unschedulable), all(same)
