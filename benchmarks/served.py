"""Runs a server process with fake agents that respond immediately, and measures it from the outside."""

from __future__ import annotations

import asyncio
import json
import resource
import sqlite3
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable
from concurrent.futures import ProcessPoolExecutor
from contextlib import asynccontextmanager, closing
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import psutil

from benchmarks.interpreter import configure_like_server
from benchmarks.one_thread import BATCH, SingleThreadedServer
from rmctl.api.http.operations.batch import MAX_DOCUMENTS
from rmctl.api.proto.translate import instance_to_wire
from rmctl.controllers.fleet.retention import CHORES
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.controllers.runtime.housekeeping import Housekeeping, Retention
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import instant
from rmctl.resources.kinds.pool import Disconnect
from rmctl.store.nodes import list_instances
from rmctl.store.store import Store
from tests.support.builders import a_bundle, a_job_entry, a_pool
from tests.support.fake_agents import prepare_directory
from tests.support.fake_workers import Worker, Workers
from tests.support.fleet import Fleet, a_fleet

T = TypeVar("T")
JOB_VCPU = 0.1
"""vCPUs requested per job."""
TIMEOUT_SECONDS = 600.0
POLL_SECONDS = 0.02
SETTLE_SECONDS = 1.0
JOB_CHANGES = """
    SELECT revision, uid, json_extract(document, '$.status.node'), json_extract(document, '$.status.phase')
    FROM changes WHERE revision > ? AND kind = 'job'
    AND json_extract(document, '$.metadata.deletionTimestamp') IS NULL ORDER BY revision
"""


class Burst(NamedTuple):
    """Jobs per second, measured from the creation of the first bundle, and the server's CPU time per job."""

    placed: float
    running: float
    cpu_seconds: float
    loop_seconds: float
    """CPU time per job on the event loop thread."""
    kernel_seconds: float
    """CPU time per job in the kernel, across all threads."""
    first_seconds: float
    """Time until the first job was running."""


class Restart(NamedTuple):
    """Seconds since the new process started, and its CPU time until all agents had reconnected."""

    ready: float
    adopted: float
    cpu_seconds: float


class ServerUnderTest:
    """A server under test, observed through a separate database connection that sees only durable writes."""

    def __init__(self, fleet: Fleet, pid: int, workers: Workers, database: sqlite3.Connection) -> None:
        self.fleet = fleet
        self.process = psutil.Process(pid)
        self.workers = workers
        self.database = database
        self.jobs = sum(len(agent.instances) for agent in workers.workers.values())

    async def apply(self, items: list[Document]) -> None:
        for first in range(0, len(items), MAX_DOCUMENTS):
            manifest = json.dumps({"kind": "List", "items": items[first : first + MAX_DOCUMENTS]})
            await self.rmctl("apply", "-f", "-", stdin=manifest)

    async def burst(self, jobs: int, in_bundle: int = 1) -> Burst:
        """Apply bundles with a total of `jobs` jobs, and wait until they are running."""
        spec = _bundle(in_bundle)
        items = [document("bundle", f"b{self.jobs + number}", spec) for number in range(0, jobs, in_bundle)]
        self.jobs += jobs
        revision = self._value("SELECT max(revision) FROM changes")
        async with asyncio.timeout(TIMEOUT_SECONDS), asyncio.TaskGroup() as tasks:
            tasks.create_task(self.apply(items))
            before = self._times()
            first = "SELECT min(at) FROM changes WHERE revision > ? AND kind = 'bundle'"
            while (began := self._value(first, revision)) is None:  # noqa: ASYNC110 - another process writes
                await asyncio.sleep(POLL_SECONDS)
            first_ran, placed, running = await self._follow(revision, jobs)
            await self._wait_for_empty_queue()
        per_job = [(now - then) / jobs for now, then in zip(self._times(), before, strict=True)]
        await self.settle()
        return Burst(jobs / (placed - began), jobs / (running - began), *per_job, first_ran - began)

    async def add_backlog(self, jobs: int, first: int = 0) -> None:
        """Apply bundles that do not fit on any node."""
        await self.apply([document("bundle", f"waiting{first + number}", _bundle(1)) for number in range(jobs)])
        await self.settle()

    async def rmctl(self, *args: str, stdin: str = "") -> None:
        result = await asyncio.to_thread(self.fleet.rmctl, *args, stdin=stdin)
        assert result.code == 0, result.err

    async def free_capacity(self, jobs: int, *args: str) -> tuple[float, float]:
        """Run a command that frees capacity for `jobs` pending jobs.

        Returns the seconds until they are running, and the server's CPU time per job.
        """
        revision = self._value("SELECT max(revision) FROM changes")
        began, busy = time.time(), self.cpu_seconds()
        async with asyncio.timeout(TIMEOUT_SECONDS), asyncio.TaskGroup() as tasks:
            tasks.create_task(self.rmctl(*args))
            _, _, running = await self._follow(revision, jobs)
        return running - began, (self.cpu_seconds() - busy) / jobs

    async def idle(self, seconds: float) -> float:
        """Sleep, and return the fraction of a core that the server used in the meantime."""
        busy, began = self.cpu_seconds(), time.monotonic()
        await asyncio.sleep(seconds)
        return (self.cpu_seconds() - busy) / (time.monotonic() - began)

    async def restart(self) -> Restart:
        """Kill the server and start a new one. A node's jobs count as adopted once its agent has been welcomed."""
        await self.kill()
        began = time.monotonic()
        await self.start()
        ready = time.monotonic() - began
        await asyncio.wait_for(self.workers.welcomed(), TIMEOUT_SECONDS)
        restart = Restart(ready, time.monotonic() - began, self.cpu_seconds())
        await self.settle()
        agents = self.workers.workers.values()
        counts = sum(agent.starts for agent in agents), sum(len(agent.instances) for agent in agents)
        assert counts == (self.jobs, self.jobs), f"expected {self.jobs} starts and instances, got {counts}"
        return restart

    async def kill(self) -> None:
        self.process.kill()
        await asyncio.to_thread(self.process.wait)
        self.workers.expect_welcomes()

    async def start(self) -> None:
        self.process = psutil.Process(await _start_server(self.fleet))

    async def lose_node(self) -> float:
        """Disconnect the node that runs all jobs. Returns the seconds from its loss until they run on other nodes."""
        (node,) = (name for name, agent in self.workers.workers.items() if agent.instances)
        revision = self._value("SELECT max(revision) FROM changes")
        await self.workers.cut(node)
        _, _, running = await asyncio.wait_for(self._follow(revision, self.jobs, but=node), TIMEOUT_SECONDS)
        lost_at = "SELECT json_extract(status, '$.lostAt') FROM resources WHERE kind = 'node' AND name = ?"
        return running - instant(self._value(lost_at, node))

    async def settle(self) -> None:
        """Wait until the node and pool totals have caught up."""
        await asyncio.sleep(SETTLE_SECONDS)
        await asyncio.wait_for(self._wait_for_empty_queue(), TIMEOUT_SECONDS)

    async def _wait_for_empty_queue(self) -> None:
        due = "SELECT EXISTS (SELECT 1 FROM queue WHERE lane IN (0, 2) AND available_at < ?)"
        while self._value(due, time.time()):  # noqa: ASYNC110 - another process writes
            await asyncio.sleep(POLL_SECONDS)

    async def _follow(self, revision: int, jobs: int, but: str = "") -> tuple[float, float, float]:
        """Return the Unix times at which the first job ran, all were placed, and all ran, ignoring the node `but`."""
        placed, running, first_at, placed_at = set[str](), set[str](), 0.0, 0.0
        while len(running) < jobs:
            await asyncio.sleep(POLL_SECONDS)
            rows = self.database.execute(JOB_CHANGES, (revision,)).fetchall()
            revision = rows[-1][0] if rows else revision
            placed |= {uid for _, uid, node, _ in rows if node and node != but}
            running |= {uid for _, uid, node, phase in rows if phase == "running" and node != but}
            if not first_at and running:
                first_at = time.time()
            if not placed_at and len(placed) >= jobs:
                placed_at = time.time()
        return first_at, placed_at, time.time()

    def _value(self, sql: str, *arguments: object) -> Any:
        return self.database.execute(sql, arguments).fetchall()[0][0]

    def _times(self) -> tuple[float, float, float]:
        """Return the cumulative CPU time as (total, event loop, kernel)."""
        (loop,) = (thread for thread in self.process.threads() if thread.id == self.process.pid)
        return self.cpu_seconds(), loop.user_time + loop.system_time, self.process.cpu_times().system

    def cpu_seconds(self) -> float:
        times = self.process.cpu_times()
        return float(times.user + times.system)


@asynccontextmanager
async def served(
    nodes: int, vcpu: float, disconnect: Document | None = None, jobs: int = 0, custom: Iterable[Worker] = ()
) -> AsyncIterator[ServerUnderTest]:
    """Yield an idle server with connected nodes and `jobs` running jobs. `disconnect` is the pool's setting.

    The workers in `custom` replace the plain ones of the same names.
    """
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    names = [f"node-{number}" for number in range(nodes)]
    with a_fleet() as fleet:
        address, behaviours = f"unix:{fleet.directory}/agents.sock", dict.fromkeys(names, "obeys")
        workers = Workers(
            address, behaviours, vcpu=vcpu, heartbeat=Disconnect(**disconnect or {}).heartbeat_interval_seconds
        )
        workers.workers.update({worker.name: worker for worker in custom})
        if jobs:
            fill_directory(fleet.directory, nodes, vcpu, jobs)
            _assign_instances(fleet.directory, workers)
        else:
            prepare_directory(fleet.directory, names)
        pid = await _start_server(fleet)
        with closing(sqlite3.connect(f"file:{fleet.directory}/state.db?mode=ro", uri=True)) as database:
            server = ServerUnderTest(fleet, pid, workers, database)
            if disconnect is not None:
                await server.apply([document("pool", "default", {**a_pool(), "disconnect": disconnect})])
            async with workers.running():
                await server.settle()
                yield server


def _bundle(jobs: int) -> Document:
    entries = (a_job_entry(f"j{number}", requirements={"requiredCapacity": JOB_VCPU}) for number in range(jobs))
    return a_bundle(*entries, pool="default")


async def _start_server(fleet: Fleet) -> int:
    """Start the server, and return its PID once it is ready."""
    server = await asyncio.to_thread(fleet.server)
    assert "ready" in server.line, (fleet.directory / "server.log").read_text()
    return server.popen.pid


def fill_directory(directory: Path, nodes: int, vcpu: float, jobs: int) -> None:
    """Create a server data directory with `jobs` running jobs."""
    with closing(SingleThreadedServer(directory, nodes, vcpu)) as server:
        for first in range(0, jobs, BATCH):
            server.run(min(BATCH, jobs - first))
        server.wait(SETTLE_SECONDS)
        Housekeeping(server.store, server.clock, Retention(), CHORES).run_due()


def _assign_instances(directory: Path, workers: Workers) -> None:
    with closing(Store.open(directory, Threads(), WATCHES)) as store, store.read() as tx:
        for instance in list_instances(tx):
            workers.workers[instance.node].inherit("default", instance_to_wire(instance))


def run_in_subprocess(scenario: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
    """Run `scenario` in a new process. Otherwise gRPC would deliver leftover stream events to the next event loop."""
    with ProcessPoolExecutor(1, get_context("spawn"), configure_like_server) as process:
        return process.submit(_run, scenario, *arguments).result()


def _run(scenario: Callable[..., Coroutine[Any, Any, T]], *arguments: object) -> T:
    return asyncio.run(scenario(*arguments))


def document(kind: str, name: str, spec: Document) -> Document:
    return {"apiVersion": "rmctl/v1", "kind": kind, "metadata": {"name": name}, "spec": spec}
