"""One server lifetime on a data directory, with greenlets as tasks and a virtual clock."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rmctl.controllers.manager import Manager
from rmctl.controllers.providers.agent_driver import AgentDriver, Connections
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.controllers.runtime.driver import EffectDriver
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.auth import node_credentials
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.crash.cloud import DurableCloud
from tests.crash.lines import LineCounter
from tests.crash.node import Agent
from tests.crash.outside import ExternalState
from tests.simulation.model.environment import Simulated
from tests.simulation.model.scheduler import Scheduler, SimTask
from tests.simulation.model.server import SimFuture
from tests.support.agent_facts import UnbatchedFacts
from tests.support.builders import a_pool

NODES = ("n1", "n2")
BOOT_SECONDS = 1.0
MAX_STEPS = 20_000
DROPPED: list[ServerRun] = []
"""Never freed, because garbage collecting a greenlet resumes it."""


class TracedEnvironment(Simulated):
    """An environment that counts the lines executed by all tasks."""

    def __init__(self, scheduler: Scheduler, lines: LineCounter) -> None:
        super().__init__(scheduler, "server")
        self._lines = lines

    def spawn(self, name: str, target: Callable[[], None]) -> SimTask:
        return super().spawn(name, self._lines.watch(target))


class ServerRun:
    """A server with its nodes. `run` starts it, runs a story as a task, and returns once everything has settled."""

    def __init__(
        self, directory: Path, lines: LineCounter, *, seed: int, start: float, has_cloud: bool = False
    ) -> None:
        """If `has_cloud` is set, the server has a cloud provider."""
        self.scheduler = Scheduler(seed)
        self.scheduler.offset = start
        self.environment = TracedEnvironment(self.scheduler, lines)
        self.directory = directory
        self._life = seed
        self.outside = ExternalState(directory / "outside.db")
        self.cloud = DurableCloud(directory / "cloud.db", self.scheduler) if has_cloud else None
        self.finished = False
        self.on_tick: Callable[[float], None] = lambda _now: None
        self.store: Store | None = None

    def run(self, story: Callable[[ServerRun], None], settled: Callable[[ServerRun], bool]) -> None:
        """Raises Stuck if the server does not settle."""

        def live() -> None:
            self._boot()
            story(self)
            self.finished = True

        self.environment.spawn("life", live)
        checked = 0

        def done() -> bool:
            nonlocal checked
            self.on_tick(self.scheduler.now)
            if not self.finished or self.scheduler.steps - checked < 50:
                return False
            checked = self.scheduler.steps
            return settled(self)

        self.scheduler.run(done, limit=MAX_STEPS)

    def write(self, fn: Callable[[Tx], object]) -> None:
        assert self.store is not None
        self.store.write(fn)

    def acknowledge(self, line: str) -> None:
        """Record a response to the client in a file that survives the process."""
        descriptor = os.open(self.directory / "acknowledged", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        os.write(descriptor, f"{line}\n".encode())
        os.close(descriptor)

    def until(self, condition: Callable[[Tx], bool], every: float = 0.01) -> None:
        """Poll a condition every `every` seconds. Each poll adds executed lines, and therefore kill points."""
        assert self.store is not None
        while True:
            with self.store.read() as tx:
                if condition(tx):
                    return
            self.scheduler.sleep(every)

    def drop(self) -> None:
        """Close all files, as a kill does. The tasks never run again."""
        assert self.store is not None
        for connection in (*self.store._idle_readers, self.store._writing):
            connection.connection.close()
        self.store.engine.dispose()
        self.outside.close()
        if self.cloud is not None:
            self.cloud.close()
        DROPPED.append(self)

    def _boot(self) -> None:
        self.store = Store.open(self.directory / "data", self.environment, WATCHES, synchronous="OFF")
        connections = Connections(lambda: SimFuture(self.environment.signal()))
        facts = UnbatchedFacts(self.store, machine_token=join_token)
        drivers: list[EffectDriver] = [AgentDriver(connections)]
        if self.cloud is not None:
            drivers.append(MachineDriver(self.cloud, self.environment, fleet="fleet", join_token=join_token))
        manager = Manager(
            self.store,
            self.environment,
            {controller.kind: controller for controller in CONTROLLERS},
            drivers,
            effect_workers=2,
            scheduling=DEFAULT_SCHEDULING
            if self.cloud is None
            else Scheduling(clouds=frozenset({"aws"}), agents="server.invalid"),
        )
        self.store.write(_ensure_default_pool)
        manager.start()
        for name in NODES:
            token = f"join-{name}-{self._life}"
            self.store.write(partial(node_credentials.issue_join, raw=token, node=name, pool="default"))
            agent = Agent(name, self.store, connections, self.outside, self.scheduler)
            self.environment.spawn(name, partial(agent.run, facts, token))
        if self.cloud is not None:
            self.environment.spawn("machines", partial(self._boot_machines, self.cloud, facts, connections))

    def _boot_machines(self, cloud: DurableCloud, facts: UnbatchedFacts, connections: Connections) -> None:
        """Start an agent for each live cloud instance."""
        assert self.store is not None
        started: set[str] = set()
        while True:
            for name, token in cloud.join_tokens():
                if name not in started:
                    started.add(name)
                    agent = Agent(name, self.store, connections, self.outside, self.scheduler, capacity_milli=8000)
                    self.environment.spawn(name, partial(agent.run, facts, token))
            self.scheduler.sleep(BOOT_SECONDS)


def join_token(effect: str) -> str:
    return f"joins-{effect}"


def _ensure_default_pool(tx: Tx) -> None:
    """Create the default pool, as a new server does."""
    if not resources.list_all(tx, "pool"):
        resources.create(tx, Ref("pool", "default"), a_pool())
