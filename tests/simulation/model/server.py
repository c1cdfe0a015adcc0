"""The simulated server process: the real store, manager and connections, and the server side of the agent API."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from rmctl.api.agents.messages import Hello, parse_notice
from rmctl.api.agents.reports import SequencedReport, SlotUpdate, Welcomed
from rmctl.api.agents.service import follow_servers
from rmctl.api.proto import agent_pb2 as wire
from rmctl.controllers.kinds.alert.unrecorded import UnrecordedAlerts
from rmctl.controllers.manager import Manager
from rmctl.controllers.planning.survival_sweep import SurvivalSweeper
from rmctl.controllers.providers.agent_driver import AgentDriver, Connections
from rmctl.controllers.providers.certificates import CertificateDriver
from rmctl.controllers.registry import CONTROLLERS
from rmctl.controllers.runtime.disk_watch import DiskWatch
from rmctl.controllers.runtime.membership import Membership
from rmctl.controllers.runtime.reconcile_loop import GATHER_SECONDS
from rmctl.resources.records.effect import ApplyResult
from rmctl.resources.records.responses import EdgeReport
from rmctl.resources.records.task_report import SlotProgress
from rmctl.store.cluster.servers import Server
from rmctl.store.errors import Full, StoreError
from rmctl.store.specs import texts
from tests.simulation.health.server_features import Pager
from tests.simulation.model.agent import HEARTBEAT_SECONDS
from tests.simulation.model.environment import Simulated
from tests.simulation.model.machines import join_token
from tests.simulation.model.messages import Mailbox
from tests.simulation.model.network import Ack, Beat, Result, Session
from tests.simulation.model.scheduler import FairLock, SimSignal
from tests.simulation.model.volumes import CopyList, DataReport
from tests.simulation.planning.improvement_mix import EagerSweeper
from tests.simulation.storage.volume_mix import BACKUP_SECRET
from tests.support.agent_facts import UnbatchedFacts, hurry

if TYPE_CHECKING:
    from tests.simulation.world import World

HELLO_SECONDS = 10.0
QUIET_HEARTBEATS = 6
RESTART_SECONDS = 2.0
TICK_SECONDS = (0.000_001, 0.000_05, 0.000_2)
"""How far the clock advances when a transaction reads it. No prediction may depend on that."""
LOST = object()
"""No response arrived, so the call may or may not have taken effect."""


class SimFuture:
    """A future on the virtual clock."""

    def __init__(self, signal: SimSignal) -> None:
        self._signal = signal
        self._answers: list[ApplyResult] = []

    def set_result(self, answer: ApplyResult, /) -> None:
        self._answers.append(answer)
        self._signal.set()

    def result(self, timeout: float | None = None, /) -> ApplyResult:
        if not self._signal.wait(timeout):
            raise TimeoutError
        return self._answers[0]


class SimServer:
    """One incarnation of the server process. The store outlives it."""

    def __init__(self, world: World, life: int) -> None:
        self.world = world
        tick_seconds = TICK_SECONDS[world.seed % len(TICK_SECONDS)] if world.profile.predictions else 0.0
        self.environment = Simulated(world.scheduler, f"server{life}", tick_seconds=tick_seconds)
        self.callers: list[SimSignal] = []
        self.membership: Membership | None = None
        if world.cluster is None:
            self.store = world.disk.store(self.environment)
        else:
            self.store = world.cluster.connect(self)
            own = Server(self.store.server, self.environment.name, "", "", self.environment.now())
            self.membership = Membership(self.store, self.environment, own)
        self.connections = Connections(lambda: SimFuture(self.environment.signal()))
        self.manager: Manager | None = None
        self.booted_at = world.scheduler.monotonic
        self._locks: dict[str, FairLock] = {}
        self._may_fill_up = world.mix is not None and "full_disk" in world.mix.traits
        self._watchers: list[DiskWatch | UnrecordedAlerts] = []
        self.environment.spawn("boot", self._boot)

    def _text(self, digest: str) -> str | None:
        with self.store.read() as tx:
            return texts.find(tx, digest)

    def _find_secret(self, project: str, secret: str, key: str) -> str | None:
        return "value" if secret == BACKUP_SECRET else self.world.secrets.value(project, secret, key)

    def _certificate_drivers(self) -> list[CertificateDriver]:
        if not self.world.profile.traffic:
            return []
        driver = CertificateDriver(self.store, self.world.secrets, self.environment, self.world.authority.connect)
        driver.prune()
        return [driver]

    def _boot(self) -> None:
        """Open the store, take over the previous server's work, and start the manager."""
        while self.world.disk.rejects_commits:
            self.world.scheduler.sleep(RESTART_SECONDS)
        self.store.start()
        machines = self.world.machines.drivers(self.environment)
        self.audit = self.world.machines.audit(self.store, self.environment, machines)
        self.catalogs = self.world.machines.catalogs(self.store, self.environment)
        rented = () if self.world.rented is None else (self.world.rented.driver(self.environment),)
        messages = (Mailbox(self.world),) if self.world.profile.alerts or self._may_fill_up else ()
        agents = AgentDriver(
            self.connections, secrets=self._find_secret, whole_secrets=self.world.secrets.values, texts=self._text
        )
        self.manager = Manager(
            self.store,
            self.environment,
            {controller.kind: controller for controller in CONTROLLERS},
            [agents, *machines, *rented, *messages, *self._certificate_drivers()],
            effect_workers=self.world.profile.effect_workers,
            max_per_tx=2,
            gather_seconds=GATHER_SECONDS * (self.world.seed % 2),
            scheduling=self.world.machines.scheduling,
            membership=self.membership,
        )
        self.facts = UnbatchedFacts(self.store, machine_token=join_token)
        if self.world.cluster is None:
            self.store.subscribe(self.world.watcher.follow)
        else:
            resync = partial(self.connections.close, "effects were resumed")
            self.store.subscribe(partial(follow_servers, self.store.server, self.connections, resync))
        while True:
            try:
                self.manager.start()
                break
            except Full:  # the real server exits, and its service manager starts it again
                self.world.scheduler.sleep(RESTART_SECONDS)
        self.audit.start()
        self.catalogs.start()
        if self.world.profile.improvement:
            EagerSweeper(self).start()
        if self.world.profile.checks_survival:
            SurvivalSweeper(self.store, self.environment, self.manager.fleet).start()
        if self._may_fill_up:
            self._watchers = [
                DiskWatch(self.store, self.environment),
                UnrecordedAlerts(self.store, self.environment, Pager(self.world)),
            ]
        for watcher in self._watchers:
            watcher.start()
        self.world.server = self
        if self.world.cluster is not None:
            self.world.cluster.servers.append(self)

    def stop(self) -> None:
        """Stop in the same order as the real server. Runs as a task of the process."""
        assert self.manager is not None
        self.connections.close("the server stops")
        for watcher in self._watchers:
            watcher.stop()
        self.audit.stop()
        self.catalogs.stop()
        self.manager.stop()
        if self.membership is not None:
            self.membership.stop()
        self.store.writer.stop()

    def accept(self, session: Session) -> None:
        self.environment.spawn(f"door-{session.agent.name}", lambda: self._serve(session))

    def call(self, work: Callable[[], Any], seconds: float) -> Any:
        """Run `work` in this process for a client. Returns the result, the StoreError, or LOST if nothing arrives."""
        reply = self.world.scheduler.signal()
        results: list[Any] = []

        def serve() -> None:
            try:
                results.append(work())
            except StoreError as error:
                results.append(error)
            reply.set()

        self.environment.spawn("call", serve)
        self.callers.append(reply)
        reply.wait(seconds)
        self.callers.remove(reply)
        return results[0] if results else LOST

    def _serve(self, session: Session) -> None:
        """Serve one agent's stream, from its Hello until it closes."""
        name = session.agent.name
        hello = self._next(session, HELLO_SECONDS)
        if not isinstance(hello, Hello):
            session.close_server_end()
            return
        lock = self._locks.setdefault(name, FairLock(self.world.scheduler))
        try:
            with lock:
                if session.up.closed and self.membership is None:  # in a cluster, a server may read a stale Hello
                    return
                welcome = self.facts.hello(self._clamp_timestamps(hello))
                if not isinstance(welcome, Welcomed):
                    session.close_server_end()
                    return
                self.connections.register(name, session)
                session.send_down(welcome)
                hurry(self.facts, name)
            while (message := self._next(session, QUIET_HEARTBEATS * HEARTBEAT_SECONDS)) is not None:
                self._dispatch(message, name, session)
        except StoreError:
            self.world.counts["store errors"] += 1
        session.close_server_end()
        with lock:
            if self.connections.unregister(name, session):
                self._disconnected(name)

    def _clamp_timestamps(self, hello: Hello) -> Hello:
        now = self.environment.now()
        return replace(hello, instances=tuple(capped(instance, now) for instance in hello.instances))

    def _disconnected(self, name: str) -> None:
        try:
            self.facts.disconnected(name)
        except StoreError:
            self.world.counts["store errors"] += 1

    def _next(self, session: Session, seconds: float) -> object | None:
        end = session.up
        while not end.messages:
            if end.closed:
                return None
            end.wakeup.clear()
            if not end.wakeup.wait(seconds):
                return None
        return end.messages.popleft()

    def _store(self, report: SequencedReport | SlotUpdate) -> object:
        (result,) = self.facts.report_all([report])
        if isinstance(result, Exception):
            raise result
        return result

    def _handle_heartbeat(self, beat: Beat, name: str, session: Session) -> None:
        if beat.ranks is not None:
            self.facts.ranks(name, beat.ranks)
        self.facts.heartbeats((name,))
        if beat.pace_seconds != session.stored_pace:
            self.facts.pace(name, beat.pace_seconds)
            session.stored_pace = beat.pace_seconds
        session.send_down(Beat(beat.seq, self.facts.watched.pace_of(name)))

    def _dispatch(self, message: object, name: str, session: Session) -> None:
        match message:
            case Beat():
                self._handle_heartbeat(message, name, session)
            case CopyList(reports=reports):
                self.facts.copies(name, reports)
            case DataReport(has_data=has_data):
                self.facts.image_files(name, has_data)
            case EdgeReport():
                self.facts.responses(name, message)
            case SlotProgress():
                self._store(SlotUpdate(name, message))
            case (int(seq), instance, progress):
                end = self._store(SequencedReport(name, seq, capped(instance, self.environment.now()), progress))
                session.send_down(Ack(seq))
                if end is not None:
                    session.deliver(end)
            case wire.Notice() if (notice := parse_notice(message)) is not None:
                self.facts.notice(name, notice)
            case Result(effect=effect, answer=answer):
                if not self.connections.resolve(name, effect, answer):
                    hurry(self.facts, name)


def capped(instance: Any, now: float) -> Any:
    """Clamp the instance's timestamps to the server's current time."""
    return instance.__class__(**{**vars(instance), **_capped(instance, now)})


def _capped(instance: Any, now: float) -> dict[str, float | None]:
    started, ready = instance.started_at, instance.ready_at
    return {
        "at": min(instance.at, now),
        "started_at": None if started is None else min(started, now),
        "ready_at": None if ready is None else min(ready, now),
    }
