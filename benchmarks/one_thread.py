"""Measures the CPU time of the store and controllers by starting jobs in a single thread, without sockets."""

from __future__ import annotations

import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.results import BenchmarkResult, cpu_seconds
from rmctl.api.agents.messages import Hello
from rmctl.api.agents.reports import SequencedReport
from rmctl.controllers.fleet.domain import FleetDomain
from rmctl.controllers.fleet.view import Fleet
from rmctl.controllers.providers.agent_commands import Command, StartJob, StopJob
from rmctl.controllers.providers.agent_driver import AgentDriver, Connections
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.controllers.runtime.effect_workers import EffectWorkers
from rmctl.controllers.runtime.environment import Threads
from rmctl.controllers.runtime.reconcile_loop import GATHER_SECONDS, ReconcileLoop
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Driver, Instance, Inventory
from rmctl.resources.records.effect import Applied
from rmctl.store import listing, resources
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store
from tests.support.agent_facts import UnbatchedFacts
from tests.support.builders import a_bundle, a_job_entry
from tests.support.fake_agents import credential_of, prepare

NODES = 100
BATCH = 100


class SteppedEnvironment(Threads):
    """An environment without background tasks: the caller advances the clock and runs each task's work itself."""

    def __init__(self) -> None:
        super().__init__()
        self.time = float(int(time.time()))

    def now(self) -> float:
        return self.time

    def monotonic(self) -> float:
        return self.time

    def spawn(self, name: str, target: Callable[[], None]) -> Any:
        return None


class Inbox(NamedTuple):
    """A fake agent stream. All nodes append to the same list."""

    node: str
    commands: list[tuple[str, Command]]

    def deliver(self, command: Command) -> None:
        self.commands.append((self.node, command))

    def close(self, reason: str) -> None: ...


class SingleThreadedServer:
    """A server whose agents answer all commands in one batch. It is deterministic down to the SQL statements."""

    def __init__(
        self,
        directory: Path,
        nodes: int = NODES,
        vcpu: float = 64,
        max_reconciles_per_tx: int = 10**6,
        controllers: Iterable[Any] = CONTROLLERS,
        open_store: Callable[[Path, Environment], Store] = partial(Store.open, watches=WATCHES),  # noqa: B008
    ) -> None:
        clock = self.clock = SteppedEnvironment()
        self.store = open_store(directory, clock)
        names = [f"node-{number}" for number in range(nodes)]
        prepare(self.store, names)
        self.fleet = Fleet(self.store)
        self.fleet.hydrate()
        self.passes = ReconcileLoop(
            self.store,
            FleetDomain(self.fleet, clock),
            clock,
            {controller.kind: controller for controller in controllers},
            max_per_tx=max_reconciles_per_tx,
            gather_seconds=GATHER_SECONDS,
            started_at=clock.time,
        )
        self._connections = Connections()
        driver = AgentDriver(self._connections)
        self._workers = EffectWorkers(self.store, FleetDomain(self.fleet, clock), clock, driver, started_at=clock.time)
        self.passes.start()
        self._workers.start()
        self.facts = UnbatchedFacts(self.store)
        self._commands: list[tuple[str, Command]] = []
        inventory = Inventory(int(vcpu * 1000), int(vcpu), 1 << 20, drivers=(Driver("process"),))
        for name in names:
            self.facts.hello(Hello(name, "boot", inventory, credential=credential_of(name)))
            self._connections.register(name, Inbox(name, self._commands))
        self._instances: dict[str, Instance] = {}
        self._reports = self._bundles = 0
        self.wait(1.0)

    def wait(self, seconds: float) -> None:
        """Advance the clock, and run the reconciles that become ready."""
        self.clock.time += seconds
        self.store.write(lambda _tx: None)

    def run(self, jobs: int = BATCH, **fields: Any) -> None:
        """Create single-job bundles in one write, and drive the jobs to the running phase."""
        self.create(jobs, **fields)
        started = self.report()
        assert started == jobs, f"{started} of {jobs} jobs were started"
        self.store_responses()

    def create(self, jobs: int, **fields: Any) -> None:
        self.clock.time += GATHER_SECONDS
        self.store.write_all(
            [partial(_create, name=f"b{self._bundles + number}", fields=fields) for number in range(jobs)]
        )
        self._bundles += jobs

    def delete(self) -> None:
        """Delete all bundles in one write, and drive the deletions to completion."""
        self.clock.time += GATHER_SECONDS
        self.store.write(_delete_bundles)
        self.clock.time += GATHER_SECONDS
        self.report()
        self.store_responses()

    def report(self) -> int:
        """Send the start and stop commands, and store the nodes' reports. Returns the number of reports."""
        self._workers._work()
        reports = []
        for node, command in self._commands:
            assert isinstance(command, StartJob | StopJob)
            if isinstance(command, StartJob):
                instance = self._instances[command.instance] = _ready(command, node, self.clock.time)
            else:
                instance = _stopped(self._instances.pop(command.instance), self.clock.time)
            self._reports += 1
            reports.append(SequencedReport(node, self._reports, instance))
            self._connections.resolve(node, command.effect, Applied(command.instance))
        self._commands.clear()
        self.facts.report_all(reports)
        return len(reports)

    def store_responses(self) -> None:
        self.clock.time += GATHER_SECONDS
        self._workers._store_all(self._workers._drain_results())

    def phases(self) -> Counter[str]:
        with self.store.read() as tx:
            return Counter(job.status.phase for job in resources.list_all(tx, "job"))

    def close(self) -> None:
        self.store.close()


class TimedController:
    """A controller wrapper that accumulates the CPU time spent in `decide`."""

    def __init__(self, controller: Any) -> None:
        self.kind, self.observe = controller.kind, controller.observe
        self._decide = controller.decide
        self.seconds = 0.0

    def decide(self, *args: Any) -> Any:
        began = time.thread_time()
        decision = self._decide(*args)
        self.seconds += time.thread_time() - began
        return decision


def measure(jobs: int = 1000) -> Iterator[BenchmarkResult]:
    timed = list(map(TimedController, CONTROLLERS))
    with (
        tempfile.TemporaryDirectory() as directory,
        closing(SingleThreadedServer(Path(directory), controllers=timed)) as server,
    ):
        server.run()
        before = sum(controller.seconds for controller in timed)
        batches = [cpu_seconds(server.run) for _ in range(0, jobs, BATCH)]
    ms_per_job, share = (
        median(batches) / BATCH * 1000,
        (sum(controller.seconds for controller in timed) - before) / sum(batches),
    )
    yield BenchmarkResult("single-threaded", f"{ms_per_job:.2f} ms of CPU time per job, without sockets")
    yield BenchmarkResult("  of which", f"{ms_per_job * share:.2f} ms in its four pure decisions")


def _create(tx: Tx, name: str, fields: dict[str, Any]) -> None:
    entry = a_job_entry("j", requirements={"requiredCapacity": 0.1}, **fields)
    resources.create(tx, Ref("bundle", name, "default"), a_bundle(entry, pool="default"))


def _delete_bundles(tx: Tx) -> None:
    for ref in listing.list_refs(tx, "bundle"):
        resources.request_deletion(tx, resources.get(tx, ref))


def _stopped(instance: Instance, now: float) -> Instance:
    return replace(instance, state="exited", signal=15, reason="stopped as asked", at=now)


def _ready(start: StartJob, node: str, now: float) -> Instance:
    return Instance(
        start.job_uid, start.instance, start.instance_key, node, start.attempt, "ready", ready_at=now, job=start.job
    )
