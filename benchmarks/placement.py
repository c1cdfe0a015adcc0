"""Placements through the index, compared with a loop over all nodes, with 10,000 and 100,000 nodes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from itertools import cycle
from random import Random
from statistics import median
from time import thread_time
from typing import NamedTuple

from benchmarks.figures import Figure, percentile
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
from rmctl.placement.amounts import fullness

WARM_UP = 500
POLICY = PoolPolicy(tiers=(TierPolicy(name="local"),))
MACHINES = ((4000, 16384), (8000, 32768), (16000, 65536))
SIZES = ((500, 512), (1000, 1024), (1000, 2048), (2000, 4096), (4000, 8192))
LABELS = ({}, {}, {}, {"rmctl/cap.nvenc": "*"})
PORTS = ((), (), ("8101/tcp",))


def a_fleet(nodes: int, random: Random) -> FleetView:
    """Nodes of three sizes in three zones, about half full. A tenth has an encoder, a few are cordoned."""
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
            vcpu_asked, memory_asked = random.choice(SIZES[:3])
            claim = Claim(
                f"{name}/{slot}", name, f"default/old-{number}.primary.{slot}", Amounts(vcpu_asked, 0, memory_asked)
            )
            claims[claim.allocation] = claim
        fleet.put_node(node)
        for claim in claims.values():
            fleet.put_claim(claim)
    return fleet


def requests(random: Random) -> Iterator[Request]:
    """An endless series of requests with twenty different sets of requirements."""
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
    """Place with a loop over all nodes, and only the rules that matter for this fleet."""
    asked, ports, best = request.amounts, frozenset(request.ports), None
    for node in members.values():
        if node.no_schedule or any(node.label(key) is None for key in request.labels):
            continue
        used, capacity = node.used, node.capacity
        if used[0] + asked[0] > capacity[0] or used[1] + asked[1] > capacity[1] or used[2] + asked[2] > capacity[2]:
            continue
        if ports and not ports.isdisjoint(node.taken_ports):
            continue
        key = (-fullness(asked, used, capacity), node.name)
        if best is None or key < best:
            best = key
    return None if best is None else best[1]


class Run(NamedTuple):
    """CPU seconds: the medians of the loop, of the index and of a write, and the 99th percentile of the index."""

    loop: float
    index: float
    p99: float
    write: float
    judged: int
    wrong: int


def run(nodes: int, placements: int, judged: int) -> Run:
    """Jobs come and stay for a while; now and then the loop is asked the same."""
    random = Random(nodes)
    fleet, source = a_fleet(nodes, random), requests(random)
    members = fleet.index("main").members
    quick: list[float] = []
    slow: list[float] = []
    writes: list[float] = []
    live: list[str] = []
    wrong = 0
    for number in range(placements):
        request = next(source)
        began = thread_time()
        answer = place(request, fleet, POLICY).answer
        quick.append(thread_time() - began)
        node = answer.node if isinstance(answer, Placed) else None
        if number % (placements // judged) == 0:
            began = thread_time()
            found = brute_force(request, members)
            slow.append(thread_time() - began)
            wrong += found != node
        if node is not None:
            claim = claim_for(request, node, f"new/{number}")
            live.append(claim.allocation)
            began = thread_time()
            fleet.put_claim(claim)
            writes.append(thread_time() - began)
        if len(live) > 400:
            fleet.drop_claim(live.pop(random.randrange(len(live))))
    settled = quick[WARM_UP:]
    return Run(median(slow), median(settled), percentile(settled, 0.99), median(writes), len(slow), wrong)


def refused(nodes: int) -> tuple[float, bool]:
    """The median time of a refusal after a write, and whether the full plan gives the same answer."""
    random = Random(nodes)
    fleet = a_fleet(nodes, random)
    asked = replace(next(requests(random)), amounts=Amounts(20_000, 0, 1024), labels={"rmctl/cap.nvenc": "*"})
    seconds = []
    for number in range(400):
        fleet.put_claim(Claim("moving", f"node-{number:06}", "default/moving", Amounts(100, 0, 64)))
        began = thread_time()
        answered = place(asked, fleet, POLICY)
        seconds.append(thread_time() - began)
    return median(seconds), answered.answer == plan(asked, fleet, POLICY).answer


def measure() -> list[Figure]:
    """The loop and the index alternate on the same fleet.

    The loop evicts the CPU caches. It runs so rarely that this does not affect the 99th percentile of the index.
    """
    small, large = run(10_000, 6_000, 20), run(100_000, 4_000, 10)
    growth = large.index / small.index
    nowhere, same = refused(10_000)
    wrong, judged = small.wrong + large.wrong + (not same), small.judged + large.judged
    return [
        against_loop("placement: 10,000 nodes", small, 100),
        against_loop("placement: 100,000 nodes", large, 1000),
        Figure("placement: 10,000 p99", f"{small.p99 * 1e6:.0f} µs", "≤ 100 µs", small.p99 <= 100e-6),
        Figure("placement: 100,000 p99", f"{large.p99 * 1e6:.0f} µs", "-", None),
        Figure("placement: growth", f"{growth:.2f} × from 10,000 to 100,000", "≤ 2 ×", growth <= 2),
        Figure("placement: nowhere, reasons", f"{nowhere * 1e6:.0f} µs at 10,000", "≤ 500 µs", nowhere <= 500e-6),
        Figure("placement: write to the view", f"{small.write * 1e6:.0f} and {large.write * 1e6:.0f} µs", "-", None),
        Figure("placement: same answer", f"{judged + 1 - wrong} of {judged + 1}", "all", wrong == 0),
    ]


def against_loop(name: str, found: Run, goal: float) -> Figure:
    ratio = found.loop / found.index
    text = f"{ratio:.0f} × the loop: {found.index * 1e6:.0f} µs, {found.loop * 1e3:.1f} ms"
    return Figure(name, text, f"≥ {goal:.0f} × the loop", ratio >= goal)
