"""Measures the PostgreSQL store under latency, and against SQLite, plain psycopg and procrastinate."""

from __future__ import annotations

import itertools
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import cache, partial
from multiprocessing import get_context
from pathlib import Path
from statistics import median

import psycopg

from benchmarks.cycle import DOCUMENT, InstantDriver, OneEffect
from benchmarks.interpreter import configure_like_server
from benchmarks.peers import PeerLibrary, peer
from benchmarks.results import BenchmarkResult, interleaved
from benchmarks.served import run_in_subprocess
from rmctl.controllers.manager import Manager
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.controllers.runtime.membership import Membership
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.cluster.servers import Server
from rmctl.store.cluster.store import SharedStore
from rmctl.store.db import meta
from rmctl.store.notifications import ResourceWritten
from rmctl.store.store import Store, notifications_of
from tests.support import postgres
from tests.support.postgres_bursts import bursts
from tests.support.proxies import Relay

ROUNDS = 5
CALLERS = 16
WRITES = 100
"""Writes per caller per round."""
CYCLES = 300
"""Cycles per round, across all servers."""
BURST_JOBS = 500
LATENCY_ROUNDS = 3
LATENCY_GOALS = {0.001: 0.7, 0.005: None}
"""The seconds that are added to each round trip, and the share of the local rate that must remain."""
MAX_ROUND_TRIPS = 8
UPSERT = "INSERT INTO meta VALUES (%s, %s) ON CONFLICT (name) DO UPDATE SET value = excluded.value"


class Reconciler:
    """The store and the manager of one server."""

    def __init__(self, url: str, directory: Path) -> None:
        environment, membership = Threads(), None
        self.store = (
            postgres.open_store(url, directory, environment) if url else Store.open(directory, environment, WATCHES)
        )
        if isinstance(self.store, SharedStore):
            server = Server(self.store.server, directory.name, "", "", environment.now())
            membership = Membership(self.store, environment, server)
        self._names = (f"{directory.name}-{number}" for number in itertools.count())
        self._open: set[str] = set()
        self._done = environment.signal()
        self.store.subscribe(self._count)
        kinds = {"pool": OneEffect()}
        Manager(self.store, environment, kinds, [InstantDriver()], effect_workers=32, membership=membership).start()

    def _count(self, notifications: list[object]) -> None:
        self._open -= {
            write.resource.name
            for write in notifications_of(notifications, ResourceWritten)
            if write.resource.status.node_count
        }
        self._done.set()

    def run(self, cycles: int) -> int:
        """Create resources and wait until all are ready. Each takes two reconciles and one effect, on any server."""
        names = list(itertools.islice(self._names, cycles))
        self._open.update(names)
        self.store.write(lambda tx: [resources.create(tx, Ref("pool", name), DOCUMENT) for name in names])
        while self._open:
            self._done.wait()
            self._done.clear()
        return cycles


_reconciler = cache(Reconciler)


def _run(url: str, directory: Path, cycles: int) -> int:
    return _reconciler(url, directory).run(cycles)


def _servers(stack: ExitStack, url: str, directory: Path, count: int) -> Callable[[], int]:
    """Start one process per server. Returns a function that runs a round on all of them concurrently."""
    start = partial(ProcessPoolExecutor, 1, get_context("spawn"), configure_like_server)
    processes = {directory / f"s{number}": stack.enter_context(start()) for number in range(count)}

    def work() -> int:
        rounds = [process.submit(_run, url, directory, CYCLES // count) for directory, process in processes.items()]
        return sum(future.result() for future in rounds)

    work()
    return work


def _callers(write: Callable[[int, int], object]) -> int:
    with ThreadPoolExecutor(CALLERS) as pool:
        list(pool.map(lambda caller: [write(caller, number) for number in range(WRITES)], range(CALLERS)))
    return CALLERS * WRITES


def _writes(url: str, directory: Path) -> BenchmarkResult:
    with ExitStack() as stack:
        store = stack.enter_context(closing(postgres.open_store(url, directory, Threads())))
        drivers = [stack.enter_context(psycopg.connect(url, autocommit=True)) for _ in range(CALLERS)]
        raw, ours = interleaved(
            ROUNDS,
            lambda: _callers(lambda caller, value: drivers[caller].execute(UPSERT, (f"raw{caller}", str(value)))),
            lambda: _callers(lambda caller, value: store.write(lambda tx: meta.put(tx, f"own{caller}", value))),
        )
    text = f"{ours / raw:.2f} × ({ours:.0f} of {raw:.0f} writes/s)"
    return BenchmarkResult(f"postgres: {CALLERS} callers", text, "≥ 0.7 × the bare driver", ours / raw >= 0.7)


_relay = cache(Relay)


def _set_latency(url: str, seconds: float) -> tuple[str, int]:
    """Return the relay's URL and its round trips so far. It has its own process, so that it never waits for the GIL."""
    relay = _relay(url)
    relay.latency_seconds = seconds
    return relay.url, relay.round_trips


async def _run_bursts(url: str, jobs: int) -> dict[tuple[str, float], list[tuple[float, float]]]:
    """Return each round's jobs per second and round trips per job, by action and latency. Latencies alternate."""
    samples: dict[tuple[str, float], list[tuple[float, float]]] = {}
    with ProcessPoolExecutor(1, get_context("spawn")) as process:

        def set_latency(seconds: float) -> tuple[str, int]:
            return process.submit(_set_latency, url, seconds).result()

        async with bursts(url, set_latency(0.0)[0]) as burst:
            actions = {"start": partial(burst.start, jobs), "delete": burst.delete}
            for run in actions.values():
                await run()  # warm up
            for _, latency, action in itertools.product(range(LATENCY_ROUNDS), (0.0, *LATENCY_GOALS), actions):
                _, before = set_latency(latency)
                seconds = await actions[action]()
                _, after = set_latency(latency)
                samples.setdefault((action, latency), []).append((jobs / seconds, (after - before) / jobs))
    return samples


def _latency(url: str, jobs: int) -> Iterator[BenchmarkResult]:
    samples = run_in_subprocess(_run_bursts, url, jobs)
    medians = {key: tuple(map(median, zip(*rounds, strict=True))) for key, rounds in samples.items()}
    for action in ("start", "delete"):
        local, _ = medians[action, 0.0]
        for latency in (0.0, *LATENCY_GOALS):
            rate, trips = medians[action, latency]
            name = f"{action}s with {latency * 1000:g} ms of added latency"
            text = f"{rate:.0f} per second, with {trips:.1f} round trips each"
            if not latency:
                yield BenchmarkResult(name, text, f"≤ {MAX_ROUND_TRIPS} round trips", trips <= MAX_ROUND_TRIPS)
            elif goal := LATENCY_GOALS[latency]:
                yield BenchmarkResult(name, text, f"≥ {goal} × local", rate / local >= goal)
            else:
                yield BenchmarkResult(name, text)


def measure(jobs: int | None = None) -> Iterator[BenchmarkResult]:
    """With `jobs`, measure only the effect of latency, on bursts of that size."""
    with ExitStack() as stack:
        database = stack.enter_context(closing(postgres.Postgres()))
        yield from _latency(database.create(), jobs or BURST_JOBS)
        if jobs:
            return
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        yield _writes(database.create(), directory / "writes")
        sides = {
            "one server on SQLite": _servers(stack, "", directory / "file", 1),
            "one server on PostgreSQL": _servers(stack, database.create(), directory / "one", 1),
            "three servers on PostgreSQL": _servers(stack, database.create(), directory / "three", 3),
        }
        (directory / "url").write_text(database.create())
        other = stack.enter_context(peer("procrastinate", directory))
        if isinstance(other, PeerLibrary):
            sides[f"procrastinate {other.version}"] = lambda: other.work(CYCLES)
        else:
            yield BenchmarkResult("postgres: procrastinate", f"not measured: {other}")
        rates = interleaved(ROUNDS, *sides.values())
    for name, rate in zip(sides, rates, strict=True):
        yield BenchmarkResult(name, f"{rate:,.0f} cycles per second, {rate / rates[0]:.2f} × SQLite")
