"""Simulated cloud instances, each of which runs an agent from boot to termination."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from rmctl.agent.notices import POLL_SECONDS
from rmctl.api.proto import agent_pb2 as wire
from rmctl.controllers.cloud.provider_requests import MachineRequest
from rmctl.controllers.fleet import drains
from rmctl.controllers.kinds.node.phases import LOST_ANNOTATION
from rmctl.controllers.providers.machines.audit import MachineAudit
from rmctl.controllers.providers.machines.catalog_refresh import CatalogRefresh
from rmctl.controllers.providers.machines.driver import MachineDriver
from rmctl.controllers.scheduling.settings import DEFAULT_SCHEDULING, Scheduling
from rmctl.resources.canonical_json import Document
from rmctl.resources.instants import rfc3339
from rmctl.resources.names import Ref
from rmctl.store import resources
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store
from tests.simulation import stories
from tests.simulation.clouds.cloud_laws import CloudLaws
from tests.simulation.clouds.machine_laws import MachineLaws
from tests.simulation.model.agent import SimAgent
from tests.simulation.model.catalog import SimulatedCatalog
from tests.simulation.model.cloud import CloudWorld, Odds, SimInstance, SimulatedCloud
from tests.simulation.model.environment import Simulated
from tests.simulation.model.hardware import boot
from tests.simulation.model.provider import PROVIDER, SimulatedProvider

if TYPE_CHECKING:
    from tests.simulation.world import World

REGION, FLEET = "eu-central-1", "fleet-of-the-simulation"
ZONES = ("zone-a", "zone-b", "zone-c")
AUDIT_SECONDS = 30.0
KEEP_UNLISTED_SECONDS = 300.0
"""An instance that vanishes from the listing of a provider file is kept like any lost one."""
BOOT_POLL_SECONDS = 1.0
SHORTAGE_SECONDS = (2.0, 10.0, 30.0)
"""How long a set of zones stays out of capacity."""
SHUTDOWN_SECONDS = (1.0, 6.0, 12.0)


class Machines:
    """Survives server restarts. If `odds` is None, the run has no cloud."""

    def __init__(self, world: World, odds: Odds | None) -> None:
        self._world = world
        self.laws = MachineLaws(world, self)
        self.cloud: CloudWorld | None = None
        self.provider_file: SimulatedProvider | None = None
        self.cloud_laws: CloudLaws | None = None
        self.keep_lost_seconds = DEFAULT_SCHEDULING.keep_lost_seconds
        self._agents: dict[str, SimAgent] = {}
        """Keyed by instance ID."""
        self._notices: dict[str, wire.Notice] = {}
        """The notice in each instance's metadata service, by instance ID."""
        if odds is not None:
            self.settle_seconds = odds.settle_seconds
            seconds, self.agent_stops_first = draw_shutdown(world.seed)
            is_file = world.profile.provider == PROVIDER
            odds = replace(odds, shutdown_seconds=0.0 if is_file else odds.shutdown_seconds or seconds)
            self.cloud = CloudWorld(
                world.outside, odds, create=self._create, destroy=self._destroy, on_launch_call=self._on_launch_call
            )
            if is_file:
                self.provider_file = SimulatedProvider(self.cloud)
                self.keep_lost_seconds = KEEP_UNLISTED_SECONDS
            self.cloud_laws = CloudLaws(world, self.cloud) if world.profile.mixed else None

    @property
    def max_boot_seconds(self) -> float:
        return 0.0 if self.cloud is None else self.cloud.odds.boot_seconds

    def begin(self) -> None:
        if self.cloud is not None:
            self._world.outside.spawn("machines", self.boot_agents)
        if self.cloud is not None and not self._world.profile.mixed:
            self._world.run_fault("stock", self._vary_capacity)
            self._world.run_fault("reclaims", self._reclaim_some)
        if self._world.profile.evictions:
            self._world.run_fault("evictions", self._evict_some)

    def heal(self) -> None:
        """Stop failing calls and boots. Capacity shortages injected by the `clouds` profile persist."""
        if self.cloud is not None:
            self.cloud.odds = replace(self.cloud.odds, lost=0.0, throttled=0.0, stillborn=0.0, omitted=0.0)
            self.cloud.termination_refusal = None
            for failures in (self.cloud.outages, self.cloud.failing, self.cloud.broken_images):
                failures.clear()

    # Server components

    def drivers(self, environment: Simulated) -> tuple[MachineDriver, ...]:
        if self.cloud is None:
            return ()
        functions = self.provider_file
        cloud = functions.client(environment, REGION) if functions else SimulatedCloud(self.cloud, region=REGION)
        driver = MachineDriver(
            cloud, environment, fleet=FLEET, join_token=join_token, settle_seconds=self.settle_seconds
        )
        return (driver,)

    def audit(self, store: Store, environment: Simulated, drivers: Sequence[MachineDriver]) -> MachineAudit:
        return MachineAudit(store, environment, drivers, every_seconds=AUDIT_SECONDS)

    def catalogs(self, store: Store, environment: Simulated) -> CatalogRefresh:
        """Only the `clouds` profile has tiers that need catalog lookups."""
        sources = [SimulatedCatalog(self.cloud, REGION)] if self.cloud and self._world.profile.mixed else []
        return CatalogRefresh(store, environment, sources)

    @property
    def scheduling(self) -> Scheduling:
        if self.cloud is None:
            return DEFAULT_SCHEDULING
        clouds = frozenset({self._world.profile.provider})
        catalogs = clouds if self._world.profile.mixed else frozenset()
        return Scheduling(
            clouds=clouds, catalogs=catalogs, agents="server.invalid:7443", keep_lost_seconds=self.keep_lost_seconds
        )

    # Cloud hooks

    def _on_launch_call(self, request: MachineRequest) -> None:
        if self.cloud_laws is not None:
            self.cloud_laws.supply.sending(request)

    def _create(self, launch: tuple[str, MachineRequest, Mapping[str, str]]) -> str:
        assert self.cloud is not None
        self.laws.launching(launch[2])
        if self.cloud_laws is not None:
            self.cloud_laws.instances.launching(launch[1])
        return f"i-{len(self.cloud.instances) + 1:017x}"

    def _destroy(self, machine: str) -> None:
        assert self.cloud is not None
        agent, seconds = self._agents.get(machine), self.cloud.odds.shutdown_seconds
        if agent is not None and not agent.is_shutting_down:
            self.laws.terminating(agent)
            if self.cloud_laws is not None:
                self.cloud_laws.idle.terminating(agent.name)
            agent.shut_down(seconds, agent_first=self.agent_stops_first)
            self._world.scheduler.later(seconds, lambda: self._switch_off(machine))

    def _switch_off(self, machine: str) -> None:
        agent = self._agents.pop(machine, None)
        if agent is not None:
            self._world.nodes.remove(agent)
            agent.end()

    def boot_agents(self) -> None:
        """Start the agent of each machine that has booted."""
        assert self.cloud is not None
        started: set[str] = set()
        while True:
            self._world.scheduler.sleep(BOOT_POLL_SECONDS)
            for instance in self.cloud.booted():
                if instance.id not in started:
                    started.add(instance.id)
                    booted = boot(instance.request, address=f"10.1.0.{len(started)}")
                    if booted is None:
                        continue
                    agent = SimAgent(self._world, booted.node, "", 0.05, booted.token)
                    agent.inventory, agent.polls_notices = booted.inventory, booted.polls_notices
                    self._agents[instance.id] = agent
                    self._world.add(agent)
                    self._world.counts["instances booted"] += 1
                    self._poll_notice(instance.id)

    def announce(self, instance: SimInstance, kind: str, seconds: float | None = None) -> None:
        """Put a notice into the instance's metadata service. An interruption takes precedence over later notices."""
        now, earlier = self._world.scheduler.now, self._notices.get(instance.id)
        if earlier is None or not earlier.deadline:
            self._notices[instance.id] = wire.Notice(kind=kind, at=now, deadline=now + seconds if seconds else 0.0)
            self._world.scheduler.later(
                self._world.random.uniform(0, POLL_SECONDS), lambda: self._poll_notice(instance.id)
            )
            if self.cloud_laws is not None:
                self.cloud_laws.supply.reclaimed(instance)

    def _poll_notice(self, machine: str) -> None:
        if machine in self._agents and machine in self._notices:
            self._agents[machine].read_notice(self._notices[machine])

    def reclaim(self, machine: str) -> None:
        """Terminate an instance from the provider's side, unless it is already terminated."""
        assert self.cloud is not None
        instance = self.cloud.instances[machine]
        if not instance.ended:
            self._world.counts["reclaims"] += 1
            if self.cloud_laws is not None:
                self.cloud_laws.supply.reclaimed(instance)
            self.cloud.end(machine, "RECLAIMED")
            self._switch_off(machine)
            self._world.disturb()
            if self.provider_file is not None:
                self._world.run_fault(f"operator-{machine}", partial(self._give_up, instance.request.node))

    def _give_up(self, node: str) -> None:
        """A listing cannot show that the instance is gone, so an operator deletes its node once it is lost."""
        self._world.scheduler.sleep(90.0)
        stories.write(self._world, partial(self._delete, node))

    def _delete(self, node: str, tx: Tx) -> None:
        """An instance whose ID is unknown cannot be terminated, so the operator declares it lost, as advised."""
        stored = resources.find(tx, Ref("node", node))
        if stored is None:
            return
        if stored.status.provider_id is None:
            self._world.client.abandoned.add(node)
            stored = resources.replace(tx, stored, annotations={**stored.annotations, LOST_ANNOTATION: rfc3339(tx.now)})
        resources.request_deletion(tx, stored)

    def _reclaim_some(self) -> None:
        """Occasionally reclaim an instance without notice."""
        assert self.cloud is not None
        random = self._world.random
        for _ in range(random.choice([0, 0, 1, 2])):
            self._world.scheduler.sleep(random.uniform(5.0, 60.0))
            live = self.cloud.live_instances
            if live:
                self.reclaim(random.choice(live).id)

    def _evict_some(self) -> None:
        """Evict instances as `rmctl evict` does, or with a forced drain whose timeout is too short."""
        random = self._world.random
        for _ in range(self._world.profile.evictions):
            self._world.scheduler.sleep(random.uniform(5.0, 25.0))
            busy = [agent.name for agent in self._agents.values() if any(agent.machine.alive())]
            if busy:
                document = {"force": True, "timeoutMs": random.choice([0, 0, 3000])}
                stories.write(self._world, partial(_drain, random.choice(busy), document))

    def _vary_capacity(self) -> None:
        """Keep changing which zones are out of capacity."""
        assert self.cloud is not None
        random = self._world.random
        for _ in range(10):
            self.cloud.full = set(random.sample(ZONES, random.choice([0, 0, 1, 2, 3])))
            self._world.scheduler.sleep(random.choice(SHORTAGE_SECONDS))
        self.cloud.full = set()


def _drain(node: str, document: Document, tx: Tx) -> None:
    if resources.contains(tx, Ref("node", node)):
        drains.request(tx, node, document)


def draw_shutdown(seed: int) -> tuple[float, bool]:
    """Draw how long a run's instances take to shut down, and whether their agents stop first."""
    random = Random(f"shutdown {seed}")
    return random.choice(SHUTDOWN_SECONDS), random.random() < 0.5


def join_token(effect: str) -> str:
    return f"joins-{effect}"
