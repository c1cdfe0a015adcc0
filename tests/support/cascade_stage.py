"""Runs the real controllers, machine driver and audit against a local EC2 or OCI server, on a manual clock.

Nothing runs in the background: `run` advances the clock, and does the work that is due at each step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from rmctl.api.agents.messages import Hello
from rmctl.api.agents.reports import Welcomed
from rmctl.api.http.explain.why import build_report
from rmctl.api.http.presenters.base import Sources
from rmctl.api.http.presenters.report import Report
from rmctl.controllers.fleet.reader import FleetReader
from rmctl.controllers.manager import Manager
from rmctl.controllers.planning.explanation import explain
from rmctl.controllers.providers.agent_commands import Command, StartJob, StartPrepared, StopJob
from rmctl.controllers.providers.agent_driver import AgentDriver, Connections
from rmctl.controllers.providers.machines.audit import MachineAudit
from rmctl.controllers.providers.machines.booting import POLL_SECONDS, BootWatch
from rmctl.controllers.providers.machines.cloud import EFFECT_TAG, NODE_TAG, TIER_TAG
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.registry import CONTROLLERS, WATCHES
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.controllers.scheduling.settings import Scheduling
from rmctl.resources import conditions
from rmctl.resources.canonical_json import Document
from rmctl.resources.kinds.job import Job
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance, Inventory
from rmctl.resources.records.effect import Applied
from rmctl.store import effects, queue, resources
from rmctl.store.store import Store
from tests.simulation.cloud import SimInstance
from tests.support.agent_facts import UnbatchedFacts
from tests.support.builders import POOL, a_bundle, a_job_entry
from tests.support.cloud_sites import Ec2, OciSite, Site
from tests.support.cloud_stage import FLEET, REGIONS, Clouds, SeededClock, join_token
from tests.support.effect_workers import try_effect

BUNDLE, JOB = Ref("bundle", "b", "default"), Ref("job", "b.primary.web", "default")
ZONES = {"aws": ("eu-central-1a", "eu-central-1b", "eu-central-1c"), "oci": ("AD-1", "AD-2", "AD-3")}
TYPES = {
    "aws": ("m5.large", "c5.large", "r5.large"),
    "oci": ("VM.Standard.E4.Flex", "VM.Standard.E5.Flex", "VM.Standard3.Flex"),
}
MACHINES = {"aws": {"image": "ami-12c6146b"}, "oci": {"image": "image-1", "subnets": ["subnet-1"]}}
STEP_SECONDS = 5.0


class Agent:
    """Starts every job, and stops it immediately unless `stops` is false."""

    def __init__(self, cloud_instance: SimInstance) -> None:
        self.made = cloud_instance
        self.node = cloud_instance.tags[NODE_TAG]
        self.stops = True
        self.outlives_instance = False
        """Whether it stays connected although its provider reports the instance as terminated."""
        self.commands: list[Command] = []
        self.instances: dict[str, Instance] = {}
        self.reports = 0

    def deliver(self, command: Command) -> None:
        self.commands.append(command)

    def close(self, reason: str) -> None:
        return

    def execute(self, command: Command, now: float) -> Instance | None:
        """Execute the command, and return the instance to report if it changed."""
        match command:
            case StartJob():
                identity = (command.job_uid, command.instance, command.instance_key, self.node, command.attempt)
                changed = Instance(*identity, "prepared", at=now, job=command.job)
                changed = changed if command.prepare else replace(changed, state="ready", started_at=now, ready_at=now)
            case StartPrepared():
                changed = replace(self.instances[command.instance], state="ready", started_at=now, ready_at=now, at=now)
            case StopJob() if self.stops and command.instance in self.instances:
                changed = replace(self.instances[command.instance], state="exited", signal=15, at=now)
            case _:
                return None
        self.instances[changed.id] = changed
        return changed


class CascadeStage:
    def __init__(self, kind: str, clouds: Clouds) -> None:
        self.kind = kind
        self.zones, self.types = ZONES[kind], TYPES[kind]
        self.clock = SeededClock()
        self.site: Site = Ec2(self.clock) if kind == "aws" else OciSite(self.clock)
        clouds.proxies[kind].site = self.site
        self.world = self.site.world
        self.boots: Callable[[SimInstance], bool] = lambda _made: True
        """Decides whether an instance's agent connects. If so, it connects at the next step."""
        self.agents: dict[str, Agent] = {}
        """Keyed by node name."""
        self._cloud = clouds.client(kind)
        self.store = Store.in_memory(self.clock, WATCHES)
        self.restart()

    def restart(self) -> None:
        """Restart the server with no in-memory state. Agents stay disconnected until `connect`."""
        self.driver = MachineDriver(self._cloud, self.clock, fleet=FLEET, join_token=join_token)
        self._connections = Connections()
        self._manager = Manager(
            self.store,
            self.clock,
            {controller.kind: controller for controller in CONTROLLERS},
            [self.driver, AgentDriver(self._connections)],
            scheduling=Scheduling(clouds=frozenset({self.kind}), agents="server.invalid:7443"),
        )
        self.store.writer._hooks.clear()  # the previous server's reconciler
        self._manager.take_over()
        self._manager.fleet.hydrate()
        self.store.add_commit_hook(self._manager.reconciler)
        self._facts = UnbatchedFacts(self.store, machine_token=join_token)
        self.audit = MachineAudit(self.store, self.clock, [self.driver])
        self._booting = BootWatch(self.store, RetryingWriter(self.store, self.clock), [self.driver])
        self._poll_at = self.clock.time + POLL_SECONDS

    def tier(self, name: str, *, zones: slice = slice(1), types: int = 1, **fields: Any) -> Document:
        size = {"totalCapacity": 2, "totalCores": 2, "memoryMiB": 4096}
        return {
            "name": name,
            "kind": self.kind,
            "scaleOut": "elastic",
            "region": REGIONS[self.kind],
            "zones": list(self.zones[zones]),
            "machine": MACHINES[self.kind],
            "candidateInstanceTypes": [{"instanceType": name, **size} for name in self.types[:types]],
            **fields,
        }

    def apply(self, *tiers: Document, job: Document | None = None, **pool: Any) -> None:
        """Create the pool and one job. No launch is sent before the next `run` or `settle`."""
        self.store.write(lambda tx: resources.create(tx, POOL, {"tiers": list(tiers), **pool}))
        self.store.write(lambda tx: resources.create(tx, BUNDLE, a_bundle(job or a_job_entry())))

    def run(self, seconds: float, until: Callable[[], object] | None = None, step: float = STEP_SECONDS) -> None:
        """Advance the clock by `seconds`. With `until`, stop as soon as it holds, and fail if it never does."""
        end = self.clock.time + seconds
        self.settle()
        while not (until and until()) and self.clock.time < end:
            self.clock.time += step
            self._follow_instances()
            self._facts.heartbeats(sorted(filter(self._connections.connected, self.agents)))
            if self.clock.time >= self._poll_at:
                self._poll_at = self.clock.time + POLL_SECONDS
                self._booting.poll()
            self.settle()
        assert until is None or until(), self.text(JOB if self.get(JOB) else POOL)

    def settle(self) -> None:
        """Do everything that is due now."""
        for _ in range(500):
            if not (self._apply_effects() or self._execute_commands() or self._has_ready_keys()):
                return
        raise AssertionError("the controllers did not converge")

    def connect(self, agent: Agent) -> None:
        address = f"10.0.0.{list(self.agents).index(agent.node) + 1}"
        inventory = Inventory(2000, 2, 4096, address, agent.made.request.zone or "")
        alive = tuple(instance for instance in agent.instances.values() if instance.alive)
        credential, token = f"the-credential-of-{agent.node}-which-is-long", join_token(agent.made.tags[EFFECT_TAG])
        hello = Hello(agent.node, "boot-1", inventory, alive, credential, token, report_seq=agent.reports)
        self._connections.register(agent.node, agent)
        assert isinstance(self._facts.hello(hello), Welcomed)
        self._facts.retry_effects([agent.node])

    def disconnect(self, agent: Agent) -> None:
        if self._connections.unregister(agent.node, agent):
            self._facts.disconnected(agent.node)

    def get(self, ref: Ref) -> Any:
        with self.store.read() as tx:
            return resources.find(tx, ref)

    def nodes(self) -> list[Any]:
        with self.store.read() as tx:
            return list(resources.list_all(tx, "node"))

    def is_running(self) -> bool:
        return bool(self.get(JOB).status.phase == "running")

    def launched(self) -> list[tuple[str, str | None]]:
        """The tier and zone of every instance that ever existed."""
        return [(instance.tags[TIER_TAG], instance.request.zone) for instance in self.world.instances.values()]

    def degraded(self) -> tuple[str, str] | None:
        condition = conditions.find(self.get(POOL).status.conditions, "ProviderDegraded")
        return (condition.reason, condition.message) if condition and condition.status == "True" else None

    def why(self, ref: Ref) -> Report:
        with self.store.read() as tx:
            resource = resources.get(tx, ref)
            is_pending = isinstance(resource, Job) and resource.status.phase == "pending"
            plan = explain(FleetReader(tx, self._manager.fleet, 0.0), resource) if is_pending else None
            return build_report(tx, resource, Sources(plan))

    def text(self, ref: Ref) -> str:
        """Return the full output of `why` as text."""
        reasons = self.why(ref)
        rows = (row for section in reasons.sections for row in (section.title, *section.rows))
        return "\n".join((reasons.headline, *(r if isinstance(r, str) else "  ".join(r) for r in rows), *reasons.steps))

    def _apply_effects(self) -> bool:
        busy = False
        for provider, workers in zip((self.kind, effects.AGENTS), self._manager.effects, strict=True):
            for claim in self.store.write(partial(effects.claim, provider=provider, limit=100, token=self.clock.token)):
                try_effect(workers, claim)
                busy = True
        return busy

    def _execute_commands(self) -> bool:
        commands = [(agent, agent.commands.pop(0)) for agent in self.agents.values() for _ in list(agent.commands)]
        for agent, command in commands:
            assert isinstance(command, StartJob | StartPrepared | StopJob)
            self._connections.resolve(agent.node, command.effect, Applied(command.instance))
            workers = self._manager.effects[1]
            workers._store_all(workers._drain_results())
            if (instance := agent.execute(command, self.clock.time)) is not None:
                agent.reports += 1
                self._facts.report(agent.node, agent.reports, instance)
        return bool(commands)

    def _has_ready_keys(self) -> bool:
        with self.store.read() as tx:
            ready_at = queue.next_due(tx)
            return ready_at is not None and ready_at <= tx.now

    def _follow_instances(self) -> None:
        for instance in self.world.live_instances:
            if instance.tags[NODE_TAG] not in self.agents and self.boots(instance):
                agent = self.agents[instance.tags[NODE_TAG]] = Agent(instance)
                self.connect(agent)
        for agent in self.agents.values():
            if self.world.is_off(agent.made) and not agent.outlives_instance:
                self.disconnect(agent)


@contextmanager
def cascade(kind: str, clouds: Clouds) -> Iterator[CascadeStage]:
    stage = CascadeStage(kind, clouds)
    try:
        yield stage
    finally:
        stage.store.close()
