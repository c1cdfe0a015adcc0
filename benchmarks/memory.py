"""Measures the memory use of a server with 10,000 resources, including 1,000 nodes."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from benchmarks.results import BenchmarkResult
from rmctl.cli.client.transport.address import ServerAddress
from rmctl.cli.client.transport.http import ApiClient
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_entry
from tests.support.fleet import a_fleet

NODES = 1_000
BUNDLES = 4_500
"""Each bundle creates one job."""
STEP = 250
POOL = {"tiers": [{"name": "local", "kind": "local-servers", "scaleOut": "fixed"}]}
GOAL_MB = 250


def measure() -> Iterator[BenchmarkResult]:
    with a_fleet() as fleet:
        store = Store.open(fleet.directory, Threads(), WATCHES)
        store.write(lambda tx: resources.create(tx, Ref("pool", "default"), POOL))
        for first in range(0, NODES, STEP):
            store.write(partial(_nodes, first=first))
        for first in range(0, BUNDLES, STEP):
            store.write(partial(_bundles, first=first))
        store.close()
        server = fleet.server().popen
        fresh = _resident(server.pid)
        _wait_for_jobs(fleet.directory)
        ApiClient(ServerAddress("unix", str(fleet.directory / "rmctl.sock"))).get("/apis/rmctl/v1/jobs")
        used = _resident(server.pid)
    text = f"{used:.0f} MB, {fresh:.0f} MB at startup"
    yield BenchmarkResult("memory: 10,000 resources", text, f"≤ {GOAL_MB} MB", used <= GOAL_MB)


def _nodes(tx: Tx, first: int) -> None:
    for number in range(first, first + STEP):
        resources.create(tx, Ref("node", f"node-{number}"), {"pool": "default"})


def _bundles(tx: Tx, first: int) -> None:
    """Create bundles whose jobs are started manually, because there is no agent."""
    entry = a_job_entry(startMode="manual", parameters={"text": "x" * 500})
    for number in range(first, first + STEP):
        resources.create(tx, Ref("bundle", f"b{number}", "default"), a_bundle(entry, pool="default"))


def _wait_for_jobs(directory: Path) -> None:
    """Wait until every job has been reconciled."""
    address = ServerAddress("unix", str(directory / "rmctl.sock"))
    while True:
        jobs = ApiClient(address).get("/apis/rmctl/v1/jobs")["items"]
        if len(jobs) == BUNDLES and all(job["status"].get("observedGeneration") for job in jobs):
            return
        time.sleep(2.0)


def _resident(pid: int) -> float:
    """The resident memory of a process in megabytes."""
    status = Path(f"/proc/{pid}/status").read_text()
    line = next(line for line in status.splitlines() if line.startswith("VmRSS:"))
    return int(line.split()[1]) / 1024
