"""Runs all controllers on a real store, with a real cloud SDK, a local EC2 or OCI server and scripted agents.

Nothing runs in the background. `advance` moves the fake clock and runs all work that becomes due.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

from rmctl.api.agents.messages import Hello
from rmctl.api.agents.reports import Welcomed
from rmctl.api.agents.result_copies import ResultDriver
from rmctl.api.http.explain.why import build_report
from rmctl.api.http.presenters.base import Sources
from rmctl.api.http.presenters.report import Report
from rmctl.api.http.sandboxes import preview_drain
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.manager import Manager
from rmctl.controllers.planning import drain_preview
from rmctl.controllers.planning.explanation import explain
from rmctl.controllers.planning.loss_preview import Loss, preview_loss
from rmctl.controllers.planning.preview import Preview
from rmctl.controllers.providers.agent_commands import (
    Command,
    PullImage,
    SetLinks,
    StartJob,
    StartPrepared,
    StopJob,
    TryProbes,
)
from rmctl.controllers.providers.agent_driver import AgentDriver, Connections
from rmctl.controllers.providers.machines.audit import MachineAudit
from rmctl.controllers.providers.machines.booting import BootWatch
from rmctl.controllers.providers.machines.cloud import EFFECT_TAG, NODE_TAG
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.providers.volume_commands import CopyCommand
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.controllers.runtime.housekeeping import Retention
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.devices import Device
from rmctl.resources.kinds.drain import DrainSpec
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref, from_display_name
from rmctl.resources.records.agent_report import Driver, Instance, Inventory
from rmctl.resources.records.effect import Applied, ApplyResult, EffectRecord, Rejected
from rmctl.resources.records.links import LinkedJob
from rmctl.store import effects, resources
from rmctl.store.auth import node_credentials
from rmctl.store.specs import texts
from rmctl.store.store import Store
from tests.simulation.model.cloud import CloudWorld, SimInstance
from tests.simulation.model.provider import SimulatedProvider
from tests.support import previews
from tests.support.agent_facts import UnbatchedFacts, hurry
from tests.support.cloud_sites import Ec2, OciSite
from tests.support.cloud_stage import FLEET, REGIONS, Clouds, SeededClock, join_token
from tests.support.copies import COPY_DRIVERS, FakeCopies, Storage
from tests.support.effect_workers import try_effect
from tests.support.results import NodeResults

BOOT_SECONDS = 10
ZONES = tuple(f"eu-central-1{letter}" for letter in "abc")
SMALL = {"instanceType": "m5.large", "totalCapacity": 2, "totalCores": 2, "memoryMiB": 4096, "pricePerHour": 0.1}
FIXED = {"name": "own", "kind": "local-servers", "scaleOut": "fixed"}
PROJECT_KINDS = ("app", "bundle", "job", "migration", "reservation", "route", "template", "volume")
DRIVERS = (Driver("process"), Driver("container"), *COPY_DRIVERS)


def a_tier(name: str = "spot", **fields: Any) -> Document:
    return {
        "name": name,
        "kind": "aws",
        "scaleOut": "elastic",
        "region": REGIONS["aws"],
        "zones": list(ZONES[:1]),
        "machine": {"image": "ami-12c6146b", "containers": True},
        "candidateInstanceTypes": [SMALL],
        **fields,
    }


def ref_of(name: str) -> Ref:
    """`node/a`, `bundle/b` or `job/b/primary/web`."""
    kind, _, rest = name.partition("/")
    return Ref(kind, from_display_name(kind, rest), "default" if kind in PROJECT_KINDS else "")


@dataclass
class Agent:
    """A fake agent that executes every command immediately."""

    fleet: ElasticFleet
    name: str
    token: str
    inventory: Inventory
    machine: SimInstance | None = None
    starts: list[StartJob] = field(default_factory=list)
    instances: dict[str, Instance] = field(default_factory=dict)
    links: dict[str, tuple[LinkedJob, ...]] = field(default_factory=dict)
    """By bundle."""
    reports: int = 0
    rejoins: int = 0

    def __post_init__(self) -> None:
        self.copies = FakeCopies(self.fleet.storage, self._has_open, lambda: self.fleet.clock.time)

    def _has_open(self, name: str) -> bool:
        alive = (start for start in self.starts if start.instance in self.instances)
        mounts = (start.mounts.values() for start in alive if self.instances[start.instance].alive)
        return any(mount.copy.name == name for of_start in mounts for mount in of_start)

    def report_copies(self) -> None:
        self.fleet.facts.copies(self.name, self.copies.reports())

    def deliver(self, command: Command) -> None:
        self.fleet.commands.append((self, command))

    def close(self, reason: str) -> None:
        return

    def execute(self, command: Command) -> ApplyResult:
        match command:
            case StartJob():
                paths = self.fleet.image_volumes.get(command.spec.image or "", ())
                command = self.copies.attach(command, paths)
                self.starts.append(command)
                if refusal := self.fleet.refusal(self, command):
                    return refusal
                if command.spec.volumes or command.mounts:
                    if unavailable := self.copies.open(command):
                        return unavailable
                    self.report_copies()
                fields = (command.job_uid, command.instance, command.instance_key, self.name, command.attempt)
                self.instances[command.instance] = Instance(*fields, "starting", job=command.job, image_volumes=paths)
                self.report(command.instance, **({"state": "prepared"} if command.prepare else self._ready()))
            case StartPrepared():
                self.report(command.instance, **self._ready())
            case StopJob() if command.instance in self.instances:
                self.report(command.instance, state="exited", signal=15, cause="stopped")
            case CopyCommand():
                result = self.fleet.copy_result(self, command) or self.copies.execute(command.request)
                self.report_copies()
                return result
            case SetLinks():
                self.links[command.links.bundle] = command.links.jobs
                return self.fleet.links_result or Applied("")
            case TryProbes():
                return self.fleet.probe_result or Applied(command.instance)
            case PullImage():
                return self.fleet.pull_result or Applied(command.image)
        return Applied(command.instance)

    def report(self, instance: str, **changes: Any) -> None:
        self.instances[instance] = replace(self.instances[instance], at=self.fleet.clock.time, **changes)
        self.reports += 1
        self.fleet.facts.report(self.name, self.reports, self.instances[instance])

    def _ready(self) -> dict[str, Any]:
        now = self.fleet.clock.time
        ready = {"state": "ready", "ready_at": now} if self.fleet.becomes_ready else {"state": "running"}
        return {"pid": 7, "started_at": now, **ready}


class InlineAgentDriver:
    """The real driver without `post`, so that each attempt returns its result synchronously."""

    def __init__(self, driver: AgentDriver) -> None:
        self.provider, self.creates, self.safe = driver.provider, driver.creates, driver.safe
        self.observe = driver.observe
        self.apply: Callable[[EffectRecord], ApplyResult] = driver.apply


class InlinePromise:
    def __init__(self, work: Callable[[], None]) -> None:
        self._work = work

    def set_result(self, result: ApplyResult, /) -> None:
        self._result = result

    def result(self, timeout: float | None = None, /) -> ApplyResult:
        self._work()
        return self._result


class ElasticFleet:
    default_regions: Mapping[str, str] = {}

    def __init__(self, directory: Path, clouds: Clouds | None, provider: str = "aws") -> None:
        self.node_results = NodeResults()
        """Without `clouds`, the provider is a provider file."""
        self.provider = provider
        self.clock = SeededClock()
        if clouds is None:
            self.cloud = CloudWorld(self.clock)
            self.functions = SimulatedProvider(self.cloud)
            self._client = self.functions.client(self.clock, REGIONS["aws"])
        else:
            self.site = clouds.proxies[provider].site = Ec2(self.clock) if provider == "aws" else OciSite(self.clock)
            self.cloud, self._client = self.site.world, clouds.client(provider)
        self.agents: dict[str, Agent] = {}
        self.commands: list[tuple[Agent, Command]] = []
        self.refusal: Callable[[Agent, StartJob], Rejected | None] = lambda _agent, _start: None
        self.copy_result: Callable[[Agent, CopyCommand], ApplyResult | None] = lambda _agent, _command: None
        """Returns the response to a command that must fail or take longer."""
        self.pull_result: ApplyResult | None = None
        self.links_result: ApplyResult | None = None
        self.probe_result: ApplyResult | None = None
        self.image_volumes: dict[str, tuple[str, ...]] = {}
        """The `VOLUME` paths of each image."""
        self.storage = Storage(lambda name: self.agents[name].copies if name in self.agents else None)
        self.boot_seconds: float = BOOT_SECONDS
        self.boots_version = ""
        """The version of the agent on new instances."""
        self.becomes_ready = True
        self.applies_effects = True
        self.devices: Mapping[str, tuple[Device, ...]] = {}
        """The devices that instances report, by instance type."""
        self.retention: Retention | None = None
        self.secrets: dict[tuple[str, ...], str] = {}
        self._directory = directory
        self._booted: set[str] = set()
        self._start_server()

    def restart_server(self) -> None:
        self.store.close()
        self._start_server()
        for agent in self.agents.values():
            self._connect(agent)

    def _start_server(self) -> None:
        self.store = Store.open(self._directory, self.clock, WATCHES, synchronous="OFF")
        self._connections = Connections(partial(InlinePromise, self._execute_commands))
        machines = MachineDriver(self._client, self.clock, fleet=FLEET, join_token=join_token)
        drivers = [
            InlineAgentDriver(
                AgentDriver(
                    self._connections,
                    secrets=lambda *key: self.secrets.get(key),
                    whole_secrets=self._read_secret,
                    texts=self._find_text,
                )
            ),
            machines,
            ResultDriver(self.store, self.node_results, self.clock.monotonic, 2**30),
            *self._other_drivers(),
        ]
        self._providers = [driver.provider for driver in drivers]
        self.audit = MachineAudit(self.store, self.clock, [machines])
        self.boot_watch = BootWatch(self.store, RetryingWriter(self.store, self.clock), [machines])
        controllers = {controller.kind: type(controller)() for controller in CONTROLLERS}  # they cache by UID
        scheduling = Scheduling(
            clouds=frozenset({self.provider}), agents="server.invalid:7443", regions=self.default_regions
        )
        self.manager = Manager(
            self.store, self.clock, controllers, drivers, scheduling=scheduling, retention=self.retention
        )
        self.manager.take_over()
        self.manager.fleet.hydrate()
        self.store.add_commit_hook(self.manager.reconciler)
        self.facts = UnbatchedFacts(self.store, machine_token=join_token)

    def _read_secret(self, project: str, name: str) -> dict[str, str]:
        return {path[2]: value for path, value in self.secrets.items() if path[:2] == (project, name)}

    def _find_text(self, digest: str) -> str | None:
        with self.store.read() as tx:
            return texts.find(tx, digest)

    def _other_drivers(self) -> list[Any]:
        return []

    def apply(self, name: str, document: Document) -> None:
        """Create a resource, or set these fields of its spec."""

        def write(tx: Any) -> None:
            stored = resources.find(tx, ref_of(name))
            if stored is None:
                resources.create(tx, ref_of(name), document)
            else:
                resources.replace(tx, stored, document={**stored.document, **document})

        self.write(write)

    def delete(self, name: str) -> None:
        self.write(lambda tx: resources.request_deletion(tx, resources.get(tx, ref_of(name))))

    def write(self, work: Callable[[Any], object]) -> None:
        self.store.write(work)
        self._settle()

    def join(
        self,
        name: str,
        vcpu: int = 2,
        drivers: tuple[Driver, ...] = DRIVERS,
        zone: str = "",
        devices: tuple[Device, ...] = (),
    ) -> None:
        """Add a node to the fixed tier."""
        self.store.write(lambda tx: node_credentials.issue_join(tx, f"join-{name}", name, pool="local", ttl=60))
        inventory = Inventory(vcpu * 1000, vcpu, 4096, name, zone=zone, drivers=drivers, devices=devices)
        self._connect(Agent(self, name, f"join-{name}", inventory))
        self._settle()

    def exit(self, job: str, code: int) -> None:
        status = self.get(job).status
        self.agents[status.node].report(status.instance_id, state="exited", code=code, cause="exited", ran_seconds=1.0)
        self._settle()

    def restart_agent(self, node: str, *, rejoin: bool = False, **inventory: Any) -> None:
        agent = self.agents[node]
        agent.rejoins += rejoin
        token = f"rejoin-{node}-{agent.rejoins}" if rejoin else ""
        self.disconnect(node)
        if rejoin:
            self.store.write(lambda tx: node_credentials.issue_join(tx, token, node, pool="local", ttl=60))
        agent.token, agent.inventory = token, replace(agent.inventory, **inventory)
        self._connect(agent)
        self._settle()

    def disconnect(self, node: str) -> None:
        self._connections.unregister(node, self.agents.pop(node))
        self.facts.disconnected(node)

    def advance(self, seconds: float, step: float = 1.0) -> None:
        end = self.clock.time + seconds
        while self.clock.time < end:
            self.clock.time = min(self.clock.time + step, end)
            self.facts.heartbeats(list(self.agents))
            self._sync_agents_with_instances()
            self._settle()

    def wait(self, condition: Callable[[], object], seconds: float) -> None:
        """Advance the clock until the condition holds. Fail after `seconds`."""
        end = self.clock.time + seconds
        while not condition():
            assert self.clock.time < end, {job.name: job.status.conditions for job in self.list("job")}
            self.advance(1)

    def _sync_agents_with_instances(self) -> None:
        for agent in list(self.agents.values()):
            if agent.machine is not None and self.cloud.is_off(agent.machine):
                self.disconnect(agent.name)
        for machine in self.cloud.live_instances:
            if (
                machine.boots
                and machine.id not in self._booted
                and self.clock.time >= machine.launched_at + self.boot_seconds
            ):
                self._booted.add(machine.id)
                self._connect(self._agent_of(machine))

    def _agent_of(self, machine: SimInstance) -> Agent:
        name = machine.tags[NODE_TAG]
        shape = self.get(f"node/{name}").spec.instance.shape
        devices = self.devices.get(shape.instance_type, ())
        inventory = Inventory(
            int(shape.total_capacity * 1000), shape.total_cores, shape.memory_mib, name, drivers=DRIVERS
        )
        inventory = replace(inventory, devices=devices, agent_version=self.boots_version)
        return Agent(self, name, join_token(machine.tags[EFFECT_TAG]), inventory, machine)

    def _connect(self, agent: Agent) -> None:
        credential = f"the-credential-of-{agent.name}-which-is-long-enough{agent.rejoins or ''}"
        instances = tuple(instance for instance in agent.instances.values() if instance.alive)
        hello = Hello(agent.name, "boot", agent.inventory, instances, credential, agent.token, report_seq=agent.reports)
        hello = replace(hello, stamps={start.instance: start.stamp for start in agent.starts})
        welcome = self.facts.hello(replace(hello, copies=agent.copies.reports()))
        assert isinstance(welcome, Welcomed), welcome
        self.agents[agent.name] = agent
        self._connections.register(agent.name, agent, is_too_old=agent.inventory.is_too_old)
        hurry(self.facts, agent.name)

    def _execute_commands(self) -> None:
        while self.commands:
            agent, command = self.commands.pop(0)
            self._connections.resolve(agent.name, command.effect, agent.execute(command))

    def _settle(self) -> None:
        if not self.applies_effects:
            return
        for _ in range(200):
            reconciles, attempts = self.manager.reconciler.reconcile_count, 0
            for provider, workers in zip(self._providers, self.manager.effects, strict=True):
                for claim in self.store.write(
                    partial(effects.claim, provider=provider, limit=9, token=self.clock.token)
                ):
                    try_effect(workers, claim)
                    attempts += 1
            if not attempts and reconciles == self.manager.reconciler.reconcile_count:
                return
        raise AssertionError("the controllers did not converge")

    def get(self, name: str) -> Any:
        with self.store.read() as tx:
            return resources.find(tx, ref_of(name))

    def list(self, kind: str) -> tuple[Any, ...]:
        with self.store.read() as tx:
            return resources.list_all(tx, kind)

    def condition(self, name: str, type_: str = "Ready") -> tuple[str, str] | None:
        """The condition's reason and message."""
        condition = conditions.find(self.get(name).status.conditions, type_)
        return None if condition is None else (condition.reason, condition.message)

    def is_running(self) -> bool:
        """Whether at least one job exists, and every job is running its current spec and is not migrating."""
        jobs = self.list("job")
        reasons = (conditions.find(job.status.conditions, "Ready") for job in jobs)
        return bool(jobs) and all(ready is not None and ready.reason == "Running" for ready in reasons)

    def plan(self, **bundles: Document | None) -> list[Preview]:
        return previews.plan(self.store, self.manager.fleet, **bundles)

    def preview_drain(self, *nodes: str, **spec: Any) -> Document:
        with previews.sandbox_of(self.store, self.manager.fleet) as sandbox:
            return drain_preview.preview_drain(sandbox, nodes, DrainSpec(node=nodes[0], **spec))

    def lose(self, *losses: str) -> Document:
        with previews.sandbox_of(self.store, self.manager.fleet) as sandbox:
            return preview_loss(sandbox, [Loss.parse(loss) for loss in losses])

    def why(self, name: str) -> Report:
        return self.why_of(self.get(name))

    def why_of(self, resource: Any) -> Report:
        fleet = self.manager.fleet
        with self.store.read() as tx:
            plan = explain(FleetReader(tx, fleet, 0.0), resource) if isinstance(resource, Job) else None
            return build_report(tx, resource, Sources(plan, partial(preview_drain, tx, fleet.copy())))


@contextmanager
def elastic_fleet(directory: Path, clouds: Clouds) -> Iterator[ElasticFleet]:
    fleet = ElasticFleet(directory, clouds)
    try:
        yield fleet
    finally:
        fleet.store.close()
