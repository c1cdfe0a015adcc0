"""Runs a workload on the real store, controllers and drivers, with a simulated clock, cloud and agents."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from itertools import count, groupby
from typing import Any, NamedTuple
from unittest.mock import patch

from benchmarks.cost_prices import InstanceType, Rental
from benchmarks.cost_workloads import DAY, HOUR, Job
from rmctl.api.agents.messages import Hello
from rmctl.api.agents.reports import Welcomed
from rmctl.controllers.fleet import silence
from rmctl.controllers.manager import Manager
from rmctl.controllers.providers.agent_commands import Command, StartJob
from rmctl.controllers.providers.agent_driver import AgentDriver, Connections
from rmctl.controllers.providers.machines import audit
from rmctl.controllers.providers.machines.cloud import EFFECT_TAG
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.controllers.runtime import reconcile_loop, worker_pool
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Driver, Instance, Inventory
from rmctl.resources.records.effect import Applied
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.simulation.cloud import CloudWorld, LaunchCall, Odds, SimInstance, SimulatedCloud
from tests.simulation.environment import Simulated
from tests.simulation.scheduler import Scheduler
from tests.support.agent_facts import UnbatchedFacts
from tests.support.builders import POOL, a_bundle, a_job_entry

BOOT_SECONDS, IDLE_SECONDS = 120, 600
REGION, ZONE = "eu-central-1", "eu-central-1a"
TIME_LIMIT_SECONDS = 2 * DAY
MAX_STEPS = 10**7


class Outcome(NamedTuple):
    """`waits` are the seconds from each job's submission to its start."""

    rentals: list[Rental]
    waits: list[float]


def run(jobs: Sequence[Job], types: Sequence[InstanceType], seed: int) -> Outcome:
    """Run `jobs`, in order of submission, until all have completed and all instances are terminated.

    Idle time is skipped: nodes send no heartbeats, and the server polls hourly. Writes and timers work as usual.
    """
    with (
        patch.object(reconcile_loop, "POLL_SECONDS", HOUR),
        patch.object(worker_pool, "POLL_SECONDS", HOUR),
        patch.object(audit, "POLL_SECONDS", HOUR),
        patch.object(silence, "CHECK_SECONDS", HOUR),
        closing(Scheduler(seed, drift=0.0)) as scheduler,
    ):
        fleet = Fleet(scheduler, jobs, types)
        scheduler.spawn("workload", fleet.submit_jobs)
        try:
            scheduler.run(lambda: fleet.finished or scheduler.monotonic > TIME_LIMIT_SECONDS, limit=MAX_STEPS)
            if not fleet.finished:
                raise RuntimeError(f"seed {seed} did not finish: {'; '.join(fleet.unfinished())}")
        finally:
            fleet.store.engine.dispose()
    return Outcome(fleet.rentals, list(fleet.waits.values()))


class Fleet:
    """A server with one elastic tier, and the cloud in which it launches instances."""

    def __init__(self, scheduler: Scheduler, jobs: Sequence[Job], types: Sequence[InstanceType]) -> None:
        self.scheduler = scheduler
        self.jobs = {f"job-{number}": job for number, job in enumerate(jobs)}
        self.types = {type_.name: type_ for type_ in types}
        self.waits: dict[str, float] = {}
        self.completed = 0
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
        return self.completed == len(self.jobs) and len(self.rentals) == len(self.cloud.instances)

    def unfinished(self) -> Iterator[str]:
        """Describe what the run is still waiting for."""
        yield f"{self.completed} of {len(self.jobs)} jobs completed, {len(self.cloud.live_instances)} instances running"
        with self.store.read() as tx:
            for job in resources.list_all(tx, "job"):
                if job.status.phase != "completed":
                    ready = conditions.find(job.status.conditions, "Ready")
                    yield f"{job.name} is {job.status.phase}: {ready.message if ready else 'not reconciled'}"

    def submit_jobs(self) -> None:
        self._start_server()
        self.store.write(lambda tx: resources.create(tx, POOL, _pool(list(self.types.values()))))
        for at, names in groupby(self.jobs, key=lambda name: self.jobs[name].submitted_at):
            self.scheduler.sleep(at - self.scheduler.monotonic)
            self.store.write(partial(_create_bundles, jobs={name: self.jobs[name] for name in names}))

    def _start_server(self) -> None:
        cloud = SimulatedCloud(self.cloud, region=REGION)
        driver = MachineDriver(cloud, self._environment, fleet="benchmark", join_token=_join_token)
        # Controllers cache by uid, and runs with the same seed generate the same uids.
        controllers = {controller.kind: type(controller)() for controller in CONTROLLERS}
        Manager(
            self.store,
            self._environment,
            controllers,
            [AgentDriver(self.connections), driver],
            gather_seconds=reconcile_loop.GATHER_SECONDS,
            scheduling=Scheduling(clouds=frozenset({"aws"}), agents="server.invalid:7443"),
        ).start()
        audit.MachineAudit(self.store, self._environment, [driver]).start()

    def _launched(self, _order: LaunchCall) -> str:
        instance_id = f"i-{len(self.cloud.instances) + 1:017x}"
        self.scheduler.spawn("boot", partial(self._boot, instance_id))
        return instance_id

    def _boot(self, instance_id: str) -> None:
        self.scheduler.sleep(BOOT_SECONDS)
        instance = self.cloud.instances[instance_id]
        self._agents[instance_id] = Agent(self, instance)
        self._agents[instance_id].connect()

    def _terminated(self, instance_id: str) -> None:
        instance = self.cloud.instances[instance_id]
        if not instance.ended:
            self.rentals.append(
                Rental(self.types[instance.request.instance_type], instance.launched_at, self.scheduler.now)
            )
            self.scheduler.spawn("shutdown", self._agents.pop(instance_id).disconnect)


class Agent:
    """The agent of one instance, and its stream. It starts jobs immediately, and fails the run if they do not fit."""

    def __init__(self, fleet: Fleet, instance: SimInstance) -> None:
        self._fleet = fleet
        self._node = instance.request.node
        self._token = _join_token(instance.tags[EFFECT_TAG])
        self._type = fleet.types[instance.request.instance_type]
        self._running: dict[str, Job] = {}
        self._sequence = count(1)

    def connect(self) -> None:
        vcpu, memory_mib = self._type.vcpu, self._type.memory_mib
        inventory = Inventory(vcpu * 1000, vcpu, memory_mib, zone=ZONE, drivers=(Driver("process"),))
        greeting = self._fleet.facts.hello(Hello(self._node, "boot", inventory, join_token=self._token))
        assert isinstance(greeting, Welcomed), greeting
        self._fleet.connections.register(self._node, self)
        self._fleet.facts.retry_effects([self._node])

    def disconnect(self) -> None:
        assert not self._running, f"{self._node} was terminated while running {', '.join(self._running)}"
        self._fleet.connections.unregister(self._node, self)
        self._fleet.facts.disconnected(self._node)

    def deliver(self, command: Command) -> None:
        self._fleet.scheduler.spawn("job", partial(self._run_job, command))

    def close(self, reason: str) -> None:
        raise AssertionError(f"the server closed the stream of {self._node}: {reason}")

    def _run_job(self, start: Command) -> None:
        assert isinstance(start, StartJob), start
        fleet, name = self._fleet, start.spec.bundle
        assert name not in fleet.waits, f"{name} was started twice"
        job = self._running[name] = fleet.jobs[name]
        assert sum(job.vcpu for job in self._running.values()) <= self._type.vcpu
        assert sum(job.memory_mib for job in self._running.values()) <= self._type.memory_mib
        fleet.waits[name] = fleet.scheduler.monotonic - job.submitted_at
        began = fleet.scheduler.now
        self._report(start, state="ready", started_at=began, ready_at=began)
        fleet.connections.resolve(self._node, start.effect, Applied(start.instance))
        fleet.scheduler.sleep(job.seconds)
        del self._running[name]
        self._report(start, state="exited", started_at=began, cause="exited", code=0, ran_seconds=job.seconds)
        fleet.completed += 1

    def _report(self, start: StartJob, **fields: Any) -> None:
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
    disconnect = {"silentSeconds": 2 * TIME_LIMIT_SECONDS, "lostSeconds": 3 * TIME_LIMIT_SECONDS}
    return {"tiers": [tier], "disconnect": disconnect}


def _create_bundles(tx: Tx, jobs: Mapping[str, Job]) -> None:
    for name, job in jobs.items():
        entry = a_job_entry("main", requirements={"requiredCapacity": job.vcpu, "requiredMemoryMiB": job.memory_mib})
        resources.create(tx, Ref("bundle", name, "default"), a_bundle(entry))


def _join_token(effect: str) -> str:
    return f"joins-{effect}"
