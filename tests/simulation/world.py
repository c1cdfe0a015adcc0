"""One simulated run: a server, a fleet, a client, faults and invariant checks, all driven by one seed."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING

from rmctl.api.http.write_rules.references import EXPERIMENTS
from rmctl.controllers.admission.node_service import NODE_SERVICES
from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.names import Ref
from rmctl.resources.records.agent_report import Instance
from rmctl.store import resources
from rmctl.store.auth import node_credentials
from rmctl.store.cluster.servers import LEASE_SECONDS
from rmctl.store.db import meta
from rmctl.store.db.transaction import Tx
from tests.simulation.batch.batch_mix import LAWS, BatchMix
from tests.simulation.clouds.cloud_mix import CloudMix
from tests.simulation.clouds.relaunch_laws import RelaunchLaws
from tests.simulation.final_checks import FinalChecks
from tests.simulation.health.readiness_laws import ReadinessLaws
from tests.simulation.health.recovery_laws import lost_specs
from tests.simulation.jobs.end_time_laws import EndTimeLaws
from tests.simulation.jobs.loss_laws import LossLaws
from tests.simulation.jobs.phase_laws import PhaseLaws
from tests.simulation.lab.charge_mix import ChargeLaws, ChargeMix
from tests.simulation.lab.lab_mix import LAB_LAWS, LabMix
from tests.simulation.model.agent import SimAgent
from tests.simulation.model.authority import MemorySecrets, SimAuthority
from tests.simulation.model.cluster import Cluster
from tests.simulation.model.disk import Disk
from tests.simulation.model.environment import Simulated
from tests.simulation.model.hardware import LARGE
from tests.simulation.model.images import Registry
from tests.simulation.model.machine import Process
from tests.simulation.model.machines import Machines
from tests.simulation.model.rented import Rented
from tests.simulation.model.scheduler import Scheduler
from tests.simulation.model.server import SimServer
from tests.simulation.model.vrrp import Lan
from tests.simulation.planning.improvement_laws import ImprovementLaws
from tests.simulation.planning.improvement_mix import ImprovementMix
from tests.simulation.planning.planner_mix import PlannerMix
from tests.simulation.planning.prediction_laws import PredictionLaws
from tests.simulation.profiles import PROFILES, Profile
from tests.simulation.promises import Harm, LimitPassed
from tests.simulation.rollouts.advice_mix import AdviceMix
from tests.simulation.storage.compose_mix import COMPOSE_LAWS, ComposeMix
from tests.simulation.storage.data_laws import DataLaws
from tests.simulation.storage.drill_laws import DrillLaws
from tests.simulation.storage.kept_data_laws import KeptDataLaws
from tests.simulation.storage.restore_story import RestoreStory
from tests.simulation.storage.volume_mix import VolumeMix
from tests.simulation.traffic.failover_laws import FailoverLaws
from tests.simulation.traffic.request_laws import RequestLaws
from tests.simulation.traffic.traffic_laws import TrafficLaws
from tests.simulation.traffic.traffic_mix import TrafficMix
from tests.simulation.traits import Traits
from tests.simulation.watcher import Watcher
from tests.simulation.workloads import groups
from tests.simulation.workloads.everything_mix import mix_of
from tests.simulation.workloads.faults import Faults
from tests.simulation.workloads.mix import Mix
from tests.simulation.workloads.workload import Client
from tests.support.builders import a_pool
from tests.support.copies import Storage

if TYPE_CHECKING:
    from tests.simulation.model.postgres_disk import PostgresDisk

ZONES = ("zone-a", "zone-b", "zone-c", "zone-d", "zone-e")
STEP_LIMIT = 200_000
SETTLE_CHECK_SECONDS = 8.0
HARM_CHECKS = 8


class Violation(AssertionError):
    """A law or a promise was violated."""


class BrokenPromise(Violation):
    """The run did harm, or could not finish."""


class World:
    """`run` runs one seed to completion. It raises Violation, or propagates an exception from a task."""

    def __init__(
        self,
        seed: int,
        profile: Profile | str = "all",
        *,
        traits: Collection[str] | None = None,
        postgres: bool = False,
    ) -> None:
        self.seed = seed
        self.request_seconds = 0.0
        """How long the open requests of a routed instance last, once it is stopped."""
        self.profile = PROFILES[profile] if isinstance(profile, str) else profile
        self.traits = Traits(seed, traits)
        self.groups = groups.draw_for(self.profile, seed) if traits is None else groups.named(traits)
        if self.profile.combines_groups and not self.groups:
            raise ValueError(f"the traits {traits} of {self.profile.name} {seed} name no group")
        self.traits.selected += [group.name for group in self.groups]
        self.profile = groups.adjust(self.profile, self.groups)
        self.scheduler = Scheduler(seed, drift=self.profile.drift)
        self.random = self.scheduler.random
        self.rates = self.profile.drawn(self.random)
        self.counts: Counter[str] = Counter()
        self.violations: list[str] = []
        self.harm: Harm | None = None
        self.fails_fast = False
        """Whether any violation ends the run, as a broken promise does."""
        self._lasting_problems: set[str | Harm] = set()
        self.server: SimServer | None = None
        self.cluster = Cluster(self) if self.profile.servers > 1 or postgres else None
        self.healing = False
        self.answered: set[str] = set()
        """IDs of the alert messages whose delivery was confirmed to the server."""
        self.nodes: list[SimAgent] = []
        self._agents: dict[str, SimAgent] = {}
        """Keyed by node name. Includes agents whose machines were terminated."""
        self.rented: Rented | None = None
        self._disturbed_until = 0.0
        self.stalled_until = 0.0
        """When the latest suspension of the whole server ends."""
        self._incarnations = itertools.count(1)
        self._pids = itertools.count(100)
        self._open_faults = 0
        self._over = False
        self.disk = self._open_disk(postgres=postgres)
        self.outside = Simulated(self.scheduler, "outside")
        self.machines = Machines(self, self.profile.cloud(self.random) if self.profile.cloud else None)
        self.registry = Registry()
        self.image_volumes: dict[str, tuple[str, ...]] = {}
        """The `VOLUME` paths of each image, by its name without the tag."""
        self.mounts: dict[str, set[str]] = {}
        """The nodes that have each path in a job's `requiredPaths`."""
        self.outages: dict[str, float] = {}
        """The entries whose dependency is down, each with the seconds after which a new process exits."""
        self.lan, self.authority, self.secrets = Lan(self), SimAuthority(self), MemorySecrets()
        self.storage = Storage(lambda name: self.node(name).machine.volumes if self.node(name).session else None)
        self.data_laws = DataLaws(self)
        self.client = Client(self)
        mix = BatchMix if self.profile.batch else CloudMix if self.profile.cloud else Mix
        mix = ComposeMix if self.profile.compose else AdviceMix if self.profile.advice else mix
        mix = VolumeMix if self.profile.volumes else TrafficMix if self.profile.traffic else mix
        mix = LabMix if self.profile.lab else mix
        mix = ChargeMix if self.profile.charges else mix
        mix = ImprovementMix if self.profile.improvement else mix
        mix = PlannerMix if self.profile.planner_work else mix
        mix = mix_of(self.groups) if self.groups else mix
        self.mix = mix(self) if self.profile.mixed else None
        feature_laws = LAWS if self.profile.batch else COMPOSE_LAWS if self.profile.compose else ()
        feature_laws = (EndTimeLaws,) if isinstance(self.mix, CloudMix) else feature_laws
        feature_laws = (FailoverLaws, TrafficLaws, RequestLaws) if self.profile.traffic else feature_laws
        feature_laws = LAB_LAWS if self.profile.lab else feature_laws
        feature_laws = (*LAB_LAWS, ChargeLaws) if self.profile.charges else feature_laws
        feature_laws = (ImprovementLaws, EndTimeLaws) if self.profile.improvement else feature_laws
        feature_laws = groups.laws_of(self.profile, self.groups) if self.groups else feature_laws
        self.readiness = ReadinessLaws(self)
        self.feature_laws = [*(laws(self) for laws in feature_laws), self.data_laws, DrillLaws(self), self.readiness]
        self.feature_laws.append(KeptDataLaws(self))
        self.feature_laws += (PhaseLaws(self), LossLaws(self))
        if self.machines.cloud is not None:
            self.feature_laws.append(RelaunchLaws(self))
        self.watcher = Watcher(self)
        self.final_checks = FinalChecks(self)

    @property
    def pin(self) -> str:
        """The run's line in a file of seeds."""
        traits = f" [{' '.join(self.traits.selected)}]" if self.traits.selected else ""
        return f"{self.profile.name} {self.seed}{traits}"

    def _open_disk(self, *, postgres: bool) -> Disk | PostgresDisk:
        def violated(constraint: str) -> None:
            self.fail(LimitPassed(constraint))

        if not postgres:
            return Disk(self.scheduler, self.seed, violated, file=self.profile.file)
        from tests.simulation.model.postgres_disk import PostgresDisk  # other runs do not need the driver

        return PostgresDisk(self.scheduler, violated)

    def run(self) -> None:
        if self.profile.restores:
            self.play(RestoreStory(self).run)
            return
        try:
            self._prepare()
            for _ in range(self.profile.servers):
                self.boot()
            self.run_fault("client", (self.mix or self.client).run)
            Faults(self).begin()
            self.machines.begin()
            self.outside.spawn("healer", self._heal)
            self.outside.spawn("watcher", self.watcher.run)
            self.scheduler.run(lambda: self._over or self._has_failed, limit=STEP_LIMIT)
        finally:
            self.disk.close()
        self._raise_violation(is_finished=self._over)

    def play(self, story: Callable[[], None], *, limit: int = STEP_LIMIT) -> None:
        """Run a scripted scenario against a server, without the client, random faults or final checks."""
        try:
            self._prepare()
            for _ in range(self.profile.servers):
                self.boot()
            self.run_fault("story", story)
            if self.machines.cloud is not None:
                self.outside.spawn("machines", self.machines.boot_agents)
            self.scheduler.run(lambda: not self._open_faults or self._has_failed, limit=limit)
        finally:
            self.disk.close()
        self._raise_violation(is_finished=not self._open_faults)

    @property
    def _has_failed(self) -> bool:
        return self.harm is not None or (self.fails_fast and bool(self.violations))

    def _raise_violation(self, *, is_finished: bool) -> None:
        if self.harm is not None:
            raise BrokenPromise(self.harm)
        if not (is_finished or self._has_failed):
            raise BrokenPromise("deadlock: no task is runnable")
        if self.violations:
            raise Violation(self.violations[0])

    def _prepare(self) -> None:
        self.silent_seconds, self.lost_seconds = self.random.choice(self.profile.limits)
        latency = self.random.choice([0.001, 0.05, 0.3])
        with self.disk.write(self.outside) as tx:
            disconnect = {"silentSeconds": self.silent_seconds, "lostSeconds": self.lost_seconds}
            # A run is too short for the default, so most profiles with a short timeout give a node up once it is lost.
            if self.profile.give_up_seconds is not None or self.lost_seconds < 60:
                disconnect["giveUpSeconds"] = self.profile.give_up_seconds or self.lost_seconds
            pool = {**self.profile.pool, **({} if self.mix is None else self.mix.pool)}
            resources.create(tx, Ref("pool", "local"), a_pool(disconnect=disconnect, **pool))
            if self.groups:
                meta.put(tx, EXPERIMENTS, [NODE_SERVICES])
            for zone in ZONES[: self.profile.nodes]:
                node_credentials.issue_join(tx, f"join-node-{zone[-1]}", f"node-{zone[-1]}", pool="local", ttl=1e9)
        for zone in ZONES[: self.profile.nodes]:
            self.add(SimAgent(self, f"node-{zone[-1]}", zone, latency))
        for node in self.nodes:
            node.lies = self.random.random() < self.rates.liars
            node.machine.skew = self.random.choice([0.0, 0.0, -40.0, 40.0])
        if self.profile.rented and self.random.random() < self.profile.rented:
            with self.disk.write(self.outside) as tx:
                self.rented = Rented(tx, self.nodes[-1], self.outside)

    def committed(self) -> AbstractContextManager[Tx]:
        """Read the committed state from outside the server."""
        return self.disk.committed()

    def fail(self, problem: str | Harm) -> None:
        """Record a violation. Harm ends the run after this step. After any other, it goes on to look for harm."""
        self.violations.append(str(problem))
        if isinstance(problem, Harm) and self.harm is None:
            self.harm = problem

    # Faults

    def disturb(self, seconds: float = 0.0) -> None:
        """Mark the next `seconds` as disturbed, so that timing checks tolerate late reactions."""
        self._disturbed_until = max(self._disturbed_until, self.scheduler.monotonic + seconds)

    def seconds_since_fault(self) -> float:
        """Seconds since the last fault."""
        if self.server is None:
            return 0.0
        since = max(self._disturbed_until, self.server.booted_at, *(node.slow_until for node in self.nodes))
        return self.scheduler.monotonic - since

    def run_fault(self, name: str, work: Callable[[], None]) -> None:
        """Run a task that must finish before the final checks."""
        self._open_faults += 1

        def play() -> None:
            work()
            self._open_faults -= 1

        self.outside.spawn(name, play)

    def boot(self) -> None:
        """Start a server process."""
        if self._has_failed:
            return
        SimServer(self, next(self._incarnations))

    def pick_server(self) -> SimServer | None:
        """Return a random running server, if any."""
        return self.random.choice(self.cluster.servers) if self.cluster and self.cluster.servers else self.server

    def withdraw(self, server: SimServer) -> None:
        """Stop routing new connections to this server."""
        self.server = self.cluster.remove(server) if self.cluster else None
        if self.cluster:
            self.disturb(2 * LEASE_SECONDS)

    def kill_server(self, server: SimServer) -> None:
        """Kill a server process, and close its end of every stream."""
        self.scheduler.kill(server.environment)
        self.withdraw(server)
        self.counts["kills"] += 1
        for node in self.nodes:
            if node.session is not None and node.session.server is server:
                node.session.close_server_end()
        for reply in server.callers:
            reply.set()
        with self.committed() as tx:
            for harm in lost_specs(self, tx):
                self.fail(harm)

    def _heal(self) -> None:
        while self._open_faults:
            self.scheduler.sleep(3.0)
        self.healing = True
        self.machines.heal()
        self.disturb()
        for node in self.nodes:
            node.link.restore()
            if not node.up:
                node.start()
        self._settle()
        for finale in () if self.mix is None else self.mix.finales:
            finale()
            self._settle()
        if self.profile.predictions:
            PredictionLaws(self, self._settle).run()
        self._over = True

    def _settle(self) -> None:
        deadline = self.scheduler.monotonic + self.profile.settle_seconds
        clean_checks = 0
        while clean_checks < 2:
            self.scheduler.sleep(SETTLE_CHECK_SECONDS)
            problem = self.final_checks.find_problem(lambda each: each not in self._lasting_problems)
            clean_checks = 0 if problem else clean_checks + 1
            if problem and self.scheduler.monotonic > deadline:
                self.fail(f"not settled after {self.profile.settle_seconds:g} s: {problem}")
                if not isinstance(problem, Harm):
                    self._lasting_problems.add(problem)
                self._check_lasting_harm()
                return

    def _check_lasting_harm(self) -> None:
        """Another law's problem may be listed before harm. A single check may catch a job in a routine restart."""
        for _ in range(HARM_CHECKS):
            self.scheduler.sleep(SETTLE_CHECK_SECONDS)
            harm = self.final_checks.find_problem(lambda each: isinstance(each, Harm))
            if harm is None:
                return
        self.fail(harm)

    # Callbacks for agents and the watcher

    def add(self, agent: SimAgent) -> None:
        self.nodes.append(agent)
        self._agents[agent.name] = agent

    def node(self, name: str) -> SimAgent:
        return self._agents[name]

    def find_node(self, name: str) -> SimAgent | None:
        """Return the node's agent, or None if its machine has not booted."""
        return self._agents.get(name)

    def find_process(self, node: str | None, instance: str | None) -> Process | None:
        agent = self.find_node(node or "")
        return None if agent is None else agent.machine.processes.get(instance or "")

    def processes(self) -> list[Process]:
        """Return the processes that are running on any machine."""
        return [process for node in self.nodes for process in node.machine.alive()]

    def capacity_of(self, node: str) -> int:
        """Return a machine's milli-vCPUs. A cloud instance that has not booted is taken to be of the largest type."""
        agent = self.find_node(node)
        return LARGE.vcpus * 1000 if agent is None else agent.inventory.capacity_milli

    def next_pid(self) -> int:
        return next(self._pids)

    def command_fault(self) -> str:
        draw = self.random.random()
        if self.healing:
            return ""
        if draw < self.rates.torn:
            self.counts["lost answers"] += 1
            self.disturb(5.0)
            return "torn before" if draw < self.rates.torn / 2 else "torn after"
        if draw < self.rates.torn + self.rates.slow:
            self.counts["slow commands"] += 1
            return self.random.choice(["slow disk", "slow start"])
        return ""

    def refuses(self) -> bool:
        return not self.healing and self.random.random() < self.rates.refusals

    def lie(self, liar: SimAgent) -> list[Instance]:
        """Return false reports: other nodes' instances as having exited here, and an instance of an unknown job."""
        others = [p.facts for node in self.nodes if node is not liar for p in node.machine.alive()]
        reports = [Instance(**{**vars(facts), "node": liar.name, "state": "exited", "code": 1}) for facts in others]
        return [*reports, Instance("no-such-uid", "no-such-uid.1.1", "primary", liar.name, 1, "exited", job="x.y.z")]

    def forking(self, agent: SimAgent, command: StartJob) -> None:
        self.counts["starts"] += 1
        self.watcher.forking(agent, command)
        for laws in self.feature_laws:
            laws.forking(agent, command)

    def files_written(self, process: Process) -> None:
        for laws in self.feature_laws:
            laws.files_written(process)

    def signalled(self, process: Process) -> None:
        assert isinstance(self.mix, LabMix)
        self.mix.signalled(process)

    def ended(self, process: Process) -> None:
        self.watcher.ended(process)

    def rejected_for_capacity(self, agent: SimAgent, command: StartJob) -> None:
        self.counts["refused"] += 1
