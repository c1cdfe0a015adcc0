"""Runs a workload on the real store, controllers and drivers, with a simulated clock, cloud and agents."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import count, groupby
from typing import Any, NamedTuple
from unittest.mock import patch

from benchmarks.cost_prices import InstanceType, Rental
from benchmarks.cost_workloads import DAY, GPU_NODES, GPUS_PER_NODE, HOUR, WorkloadJob
from rmctl.api.agents.messages import Hello
from rmctl.api.agents.reports import Welcomed
from rmctl.controllers.fleet.liveness import silence
from rmctl.controllers.kinds.drain import controller as drain_controller
from rmctl.controllers.manager import Manager
from rmctl.controllers.planning.improvement.sweep import ImprovementSweeper
from rmctl.controllers.providers.agent_commands import Command, StartJob, StartPrepared, StopJob
from rmctl.controllers.providers.agent_driver import AgentDriver, Connections
from rmctl.controllers.providers.machines import audit
from rmctl.controllers.providers.machines.cloud import EFFECT_TAG
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.controllers.runtime import reconcile_loop, worker_pool
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Driver, Instance, Inventory
from rmctl.resources.records.effect import Applied
from rmctl.store import resources
from rmctl.store.auth.node_credentials import issue_join
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.simulation.model.cloud import CloudWorld, LaunchCall, Odds, SimulatedCloud
from tests.simulation.model.environment import Simulated
from tests.simulation.model.scheduler import Scheduler
from tests.support.agent_facts import UnbatchedFacts
from tests.support.builders import POOL, a_bundle, a_job_entry, a_pool
from tests.support.fake_agents import credential_of

BOOT_SECONDS, MOVE_SECONDS, IDLE_SECONDS = 120, 60, 600
SLOW_POLL_SECONDS = 30.0
GPU_SERVER = InstanceType("gpu-server", 64, 65_536, 0.0)
REGION, ZONE = "eu-central-1", "eu-central-1a"
NEVER_SECONDS = 100 * DAY
MAX_STEPS = 10**7


class CostOutcome(NamedTuple):
    """`waits` are the seconds from each job's submission to its start, in the order of the jobs."""

    rentals: list[Rental]
    waits: list[float]
    moves: int


def run(
    jobs: Sequence[WorkloadJob], types: Sequence[InstanceType], seed: int, improve: Sequence[str] = ()
) -> CostOutcome:
    """Run `jobs`, in order of submission, until all have completed and all instances are terminated.

    Without `types`, the pool consists of GPU servers. `improve` is its `disruption.improve`.

    Idle time is skipped: nodes send no heartbeats, and the server polls hourly. Writes and timers work as usual.
    """
    with (
        patch.object(reconcile_loop, "POLL_SECONDS", HOUR),
        patch.object(worker_pool, "POLL_SECONDS", HOUR),
        patch.object(audit, "POLL_SECONDS", HOUR),
        patch.object(silence, "CHECK_SECONDS", HOUR),
        patch.object(drain_controller, "POLL_INTERVAL_SECONDS", SLOW_POLL_SECONDS),
        patch.object(ImprovementSweeper, "poll_seconds", SLOW_POLL_SECONDS),
        closing(Scheduler(seed, drift=0.0)) as scheduler,
    ):
        fleet = CostFleet(scheduler, jobs, types, improve)
        deadline = max(job.submitted_at + job.seconds for job in jobs) + DAY
        scheduler.spawn("workload", fleet.submit_jobs)
        try:
            scheduler.run(lambda: fleet.finished or scheduler.monotonic > deadline, limit=MAX_STEPS)
            if not fleet.finished:
                raise RuntimeError(f"seed {seed} did not finish: {'; '.join(fleet.unfinished())}")
        finally:
            fleet.store.engine.dispose()
    return CostOutcome(fleet.rentals, [fleet.waits[name] for name in fleet.jobs], fleet.moves)


class CostFleet:
    """A server with one elastic tier, and the cloud in which it launches instances."""

    def __init__(
        self, scheduler: Scheduler, jobs: Sequence[WorkloadJob], types: Sequence[InstanceType], improve: Sequence[str]
    ) -> None:
        self.scheduler, self._improve = scheduler, improve
        self.jobs = {f"job-{number}": job for number, job in enumerate(jobs)}
        self.types = {type_.name: type_ for type_ in types}
        self.waits: dict[str, float] = {}
        self.completed: set[str] = set()
        self.moves = 0
        self.rentals: list[Rental] = []
        self._environment = Simulated(scheduler, "server")
        self._agents: dict[str, Agent] = {}
        odds = Odds(least_boot_seconds=BOOT_SECONDS)
        self.cloud = CloudWorld(self._environment, odds, create=self._launched, destroy=self._terminated)
        self.store = Store.in_memory(self._environment, WATCHES)
        self.connections = Connections()
        self.facts = UnbatchedFacts(self.store, machine_token=_join_token)

    @property
    def finished(self) -> bool:
        return len(self.completed) == len(self.jobs) and len(self.rentals) == len(self.cloud.instances)

    def unfinished(self) -> Iterator[str]:
        """Describe what the run is still waiting for."""
        yield f"{len(self.completed)} of {len(self.jobs)} jobs done, {len(self.cloud.live_instances)} instances running"
        with self.store.read() as tx:
            for job in resources.list_all(tx, "job"):
                if job.status.phase != "completed":
                    ready = conditions.find(job.status.conditions, "Ready")
                    yield f"{job.name} is {job.status.phase}: {ready.message if ready else 'not reconciled'}"

    def submit_jobs(self) -> None:
        self._start_server()
        pool = _pool(list(self.types.values())) | {"disruption": {"improve": list(self._improve)}}
        self.store.write(lambda tx: resources.create(tx, POOL, pool))
        for node in () if self.types else (f"gpu-{number:02}" for number in range(GPU_NODES)):
            self.store.write(partial(issue_join, raw=_join_token(node), node=node, pool=POOL.name, ttl=HOUR))
            Agent(self, node, _join_token(node), GPU_SERVER, GPUS_PER_NODE).connect()
        for at, names in groupby(self.jobs, key=lambda name: self.jobs[name].submitted_at):
            self.scheduler.sleep(max(at - self.scheduler.monotonic, 0.0))
            self.store.write(partial(_create_bundles, jobs={name: self.jobs[name] for name in names}))

    def _start_server(self) -> None:
        cloud = SimulatedCloud(self.cloud, region=REGION)
        driver = MachineDriver(cloud, self._environment, fleet="benchmark", join_token=_join_token)
        # Controllers cache by uid, and runs with the same seed generate the same uids.
        controllers = {controller.kind: type(controller)() for controller in CONTROLLERS}
        manager = Manager(
            self.store,
            self._environment,
            controllers,
            [AgentDriver(self.connections), driver],
            gather_seconds=reconcile_loop.GATHER_SECONDS,
            scheduling=Scheduling(clouds=frozenset({"aws"}), agents="server.invalid:7443"),
        )
        manager.start()
        if self._improve:
            ImprovementSweeper(self.store, self._environment, manager.fleet).start()
        audit.MachineAudit(self.store, self._environment, [driver]).start()

    def _launched(self, _order: LaunchCall) -> str:
        instance_id = f"i-{len(self.cloud.instances) + 1:017x}"
        self.scheduler.spawn("boot", partial(self._boot, instance_id))
        return instance_id

    def _boot(self, instance_id: str) -> None:
        self.scheduler.sleep(BOOT_SECONDS)
        instance = self.cloud.instances[instance_id]
        if instance.ended:  # its action was cancelled
            return
        request, token = instance.request, _join_token(instance.tags[EFFECT_TAG])
        self._agents[instance_id] = Agent(self, request.node, token, self.types[request.instance_type])
        self._agents[instance_id].connect()

    def _terminated(self, instance_id: str) -> None:
        instance = self.cloud.instances[instance_id]
        if not instance.ended:
            agent = self._agents.pop(instance_id, None)
            type_ = self.types[instance.request.instance_type]
            self.rentals.append(Rental(type_, instance.launched_at, self.scheduler.now, agent.fill if agent else ()))
            if agent:
                self.scheduler.spawn("shutdown", agent.disconnect)


class Agent:
    """The agent of one node, and its stream. It fails the run if its jobs do not fit.

    A job starts immediately. After a move, it takes `MOVE_SECONDS` to become ready, and ends when it would have anyway.
    """

    def __init__(self, fleet: CostFleet, node: str, token: str, type_: InstanceType, gpus: int = 0) -> None:
        self._fleet, self._node, self._token, self._type, self._gpus = fleet, node, token, type_, gpus
        self._starts: dict[str, StartJob] = {}
        self._running: dict[str, WorkloadJob] = {}
        self._sequence = count(1)
        self.fill: list[tuple[float, float]] = []

    def connect(self) -> None:
        vcpu, memory_mib = self._type.vcpu, self._type.memory_mib
        devices = tuple(Device(f"{self._node}-{index}", "gpu") for index in range(self._gpus))
        inventory = Inventory(vcpu * 1000, vcpu, memory_mib, zone=ZONE, drivers=(Driver("process"),), devices=devices)
        hello = Hello(self._node, "boot", inventory, credential=credential_of(self._node), join_token=self._token)
        greeting = self._fleet.facts.hello(hello)
        assert isinstance(greeting, Welcomed), greeting
        self._fleet.connections.register(self._node, self)
        self._fleet.facts.retry_effects([self._node])

    def disconnect(self) -> None:
        assert not self._running, f"{self._node} was terminated while running {', '.join(self._running)}"
        self._fleet.connections.unregister(self._node, self)
        self._fleet.facts.disconnected(self._node)

    def deliver(self, command: Command) -> None:
        self._fleet.scheduler.spawn("job", partial(self._execute, command))

    def close(self, reason: str) -> None:
        raise AssertionError(f"the server closed the stream of {self._node}: {reason}")

    def _execute(self, command: Command) -> None:
        assert isinstance(command, StartJob | StartPrepared | StopJob), command
        resolve = partial(self._fleet.connections.resolve, self._node, command.effect, Applied(command.instance))
        if isinstance(command, StartJob):
            self._starts[command.instance] = command
        if isinstance(command, StopJob):
            self._running.pop(command.instance, None)
            if start := self._starts.pop(command.instance, None):
                self._report(start, state="exited", signal=15, cause="stopped")
            resolve()
        elif isinstance(command, StartJob) and command.prepare:
            self._report(command, state="prepared")
            resolve()
        else:
            self._run_job(self._starts[command.instance], resolve)

    def _run_job(self, start: StartJob, resolve: Callable[[], object]) -> None:
        fleet, name, scheduler = self._fleet, start.spec.bundle, self._fleet.scheduler
        job = self._running[start.instance] = fleet.jobs[name]
        is_moved, began = name in fleet.waits, scheduler.now
        assert job.movable or not is_moved, f"{name} was started twice"
        assert sum(job.vcpu for job in self._running.values()) <= self._type.vcpu
        assert sum(job.memory_mib for job in self._running.values()) <= self._type.memory_mib
        assert sum(job.gpus for job in self._running.values()) <= self._gpus
        fleet.moves += is_moved
        ends_at = job.submitted_at + fleet.waits.setdefault(name, scheduler.monotonic - job.submitted_at) + job.seconds
        ready: dict[str, Any] = {
            "state": "ready",
            "started_at": began,
            "ready_at": began + (MOVE_SECONDS if is_moved else 0.0),
        }
        self._report(start, **({"state": "running", "started_at": began} if is_moved else ready))
        resolve()
        if is_moved:
            scheduler.sleep(MOVE_SECONDS)
            if start.instance in self._running:
                self._report(start, **ready)
        scheduler.sleep(max(ends_at - scheduler.monotonic, 0.0))
        if self._running.pop(start.instance, None):
            del self._starts[start.instance]
            ran_seconds = scheduler.now - began
            self._report(start, state="exited", started_at=began, cause="exited", code=0, ran_seconds=ran_seconds)
            fleet.completed.add(name)

    def _report(self, start: StartJob, **fields: Any) -> None:
        cpu = sum(job.vcpu for job in self._running.values()) / self._type.vcpu
        memory = sum(job.memory_mib for job in self._running.values()) / self._type.memory_mib
        self.fill.append((self._fleet.scheduler.now, max(cpu, memory)))
        identity = (start.job_uid, start.instance, start.instance_key, self._node, start.attempt)
        instance = Instance(*identity, job=start.job, at=self._fleet.scheduler.now, **fields)
        self._fleet.facts.report(self._node, next(self._sequence), instance)


def _pool(types: Sequence[InstanceType]) -> Document:
    candidates = [
        {
            "instanceType": type_.name,
            "totalCapacity": type_.vcpu,
            "totalCores": type_.vcpu,
            "memoryMiB": type_.memory_mib,
            "pricePerHour": type_.price_per_hour,
        }
        for type_ in types
    ]
    tier = {
        "name": "cloud",
        "kind": "aws",
        "scaleOut": "elastic",
        "region": REGION,
        "zones": [ZONE],
        "idleSeconds": IDLE_SECONDS,
        "choose": "cheapest",
        "candidateInstanceTypes": candidates,
        "machine": {"image": "ami-1"},
    }
    disconnect = {"silentSeconds": NEVER_SECONDS, "lostSeconds": 2 * NEVER_SECONDS}
    return a_pool(disconnect=disconnect) | ({"tiers": [tier]} if types else {})


def _create_bundles(tx: Tx, jobs: Mapping[str, WorkloadJob]) -> None:
    for name, job in jobs.items():
        needs: Document = {"requiredCapacity": job.vcpu, "requiredMemoryMiB": job.memory_mib}
        needs |= {"devices": [{"class": "gpu", "count": job.gpus}]} if job.gpus else {}
        entry = a_job_entry("main", requirements=needs) | ({"migrationStrategy": "overlap"} if job.movable else {})
        resources.create(tx, Ref("bundle", name, "default"), a_bundle(entry))


def _join_token(effect: str) -> str:
    return f"joins-{effect}"
