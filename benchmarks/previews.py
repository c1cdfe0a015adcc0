"""Measures the CPU time of previews, the `survive` check and the planner, on a fleet with ten jobs per node."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from statistics import median
from typing import get_args

from benchmarks.one_thread import BATCH, SingleThreadedServer
from benchmarks.results import BenchmarkResult, cpu_seconds
from rmctl.controllers.planning.improvement.planner import Planner
from rmctl.controllers.planning.loss_preview import Loss, preview_loss
from rmctl.controllers.planning.survival_sweep import SurvivalSweeper
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources import conditions
from rmctl.resources.kinds.pool import Pool
from rmctl.resources.kinds.pool_improvement import Reason
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from tests.support import previews
from tests.support.builders import a_bundle, a_job_entry, a_pool

JOBS_PER_NODE = 10
NODE_VCPU = 1.3
ROUNDS = 5
TIER = {"name": "local", "kind": "local-servers", "scaleOut": "fixed", "packingStrategy": "spread"}
SHAPE = {"instanceType": "m", "totalCapacity": NODE_VCPU, "totalCores": 1, "pricePerHour": 0.1}
CLOUD: dict[str, object] = {**TIER, "name": "cloud", "kind": "aws", "scaleOut": "elastic"}
CLOUD |= {"candidateInstanceTypes": [SHAPE], "machine": {"image": "ami-1"}}
POOL = Ref("pool", "default")


def measure(nodes: int = 1000) -> Iterator[BenchmarkResult]:
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(SingleThreadedServer(Path(directory), nodes, NODE_VCPU)) as server,
    ):
        pool = a_pool(tiers=[TIER], survive={"nodes": 1})
        server.store.write(lambda tx: previews.put(tx, POOL, pool))
        for _ in range(0, nodes * JOBS_PER_NODE, BATCH):
            server.run(movable=True)
        server.wait(6.0)
        for name, work, goal in (("plan of one bundle", _plan, 0.4), ("plan --lose node", _lose, 0.6)):
            seconds = median(cpu_seconds(lambda: work(server)) for _ in range(ROUNDS))  # noqa: B023
            yield BenchmarkResult(name, f"{seconds:.2f} s of CPU time, {nodes:,} nodes", f"≤ {goal} s", seconds <= goal)
        began, elapsed = time.process_time(), _sweep(server)
        busy = time.process_time() - began
        text = f"{busy:.1f} s of CPU time, {elapsed:.0f} s with its pauses"
        yield BenchmarkResult("survive, every node", text, "≤ 6 s, ≤ 120 s", busy <= 6 and elapsed <= 120)
        _rent_nodes(server)
        seconds = cpu_seconds(lambda: _propose(server))
        yield BenchmarkResult("a proposal, with survive", f"{seconds:.1f} s of CPU time", "≤ 10 s", seconds <= 10)


def _plan(server: SingleThreadedServer) -> None:
    entry = a_job_entry(count=3, requirements={"requiredCapacity": 0.1})
    jobs = previews.plan(server.store, server.fleet, new=a_bundle(entry, pool="default"))
    assert [job.outcome for job in jobs] == ["placed"] * 3


def _lose(server: SingleThreadedServer) -> None:
    with previews.sandbox_of(server.store, server.fleet) as sandbox:
        loss = preview_loss(sandbox, [Loss("name", "node-0")])
    assert [job["outcome"] for job in loss["jobs"]] == ["back"] * JOBS_PER_NODE


def _rent_nodes(server: SingleThreadedServer) -> None:
    """Turn every node into a cloud instance, and enable every reason."""

    def write(tx: Tx) -> None:
        disruption = {"improve": list(get_args(Reason)), "quietSeconds": 0}
        previews.put(tx, POOL, a_pool(tiers=[TIER, CLOUD], survive={"nodes": 1}, disruption=disruption))
        for node in resources.list_all(tx, "node"):
            instance = {"provider": "aws", "tier": "cloud", "instance": {"shape": SHAPE, "machine": CLOUD["machine"]}}
            resources.replace(tx, node, document=node.document | instance)

    server.store.write(write)
    server.wait(6.0)


def _propose(server: SingleThreadedServer) -> None:
    with server.store.read() as tx:
        pool = resources.by_name(tx, Pool, POOL.name)
        assert pool is not None
        *_, finding = Planner(tx, server.fleet.copy(), pool).propose(get_args(Reason))
    assert (finding.reason, finding.is_ready) == ("consolidate", True), finding


def _sweep(server: SingleThreadedServer) -> float:
    """Return how long the sweep would take, including the pauses that are skipped here."""
    sweeper, began, paused = SurvivalSweeper(server.store, Threads(), server.fleet), time.monotonic(), 0.0
    while True:
        pause = sweeper.step()
        server.wait(0.1)
        with server.store.read() as tx:
            pool = resources.by_name(tx, Pool, "default")
        promise = pool and conditions.find(pool.status.conditions, "Survives")
        if promise and promise.status != "Unknown":
            assert promise.status == "True", promise
            return time.monotonic() - began + paused
        paused += pause
