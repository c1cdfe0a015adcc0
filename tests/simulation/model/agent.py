"""A simulated agent: journals its commands, resends reports until they are acknowledged, and always reconnects."""

from __future__ import annotations

from collections import deque
from dataclasses import replace
from typing import TYPE_CHECKING

from rmctl.agent.errors import FINGERPRINT_MISMATCH, NOT_PREPARED, NOT_RUNNING, PORT_TAKEN
from rmctl.agent.jobs.supervisor import RETRY_SECONDS
from rmctl.agent.server.session import Heartbeats
from rmctl.api.agents.messages import Hello
from rmctl.api.agents.reports import Welcomed
from rmctl.api.proto import agent_pb2 as wire
from rmctl.controllers.providers.agent_commands import (
    CheckProgram,
    Command,
    Handover,
    PullImage,
    RunTasks,
    SetRank,
    SetTimeLimit,
    SignalJob,
    StartJob,
    StartPrepared,
    StartSlots,
    StopJob,
    TryProbes,
    WriteFiles,
)
from rmctl.controllers.providers.volume_commands import CopyCommand
from rmctl.resources.records.agent_report import Driver, Instance, Inventory
from rmctl.resources.records.copy_requests import BackUp, FillCopy
from rmctl.resources.records.effect import (
    INVALID_SPEC,
    NO_CAPACITY,
    NO_IMAGE,
    NO_PATH,
    NO_PROGRAM,
    PROBE_FAILED,
    STOPPED_FIRST,
    UNSUPPORTED,
    Applied,
    ApplyResult,
    Deferred,
    Rejected,
)
from rmctl.resources.records.floating import address_driver
from rmctl.resources.records.proxies import CONFIG
from rmctl.resources.records.task_report import SlotProgress
from rmctl.resources.version import VERSION
from tests.simulation.lab import charge_mix
from tests.simulation.model import slots
from tests.simulation.model.environment import Simulated
from tests.simulation.model.images import MISSING_IMAGE
from tests.simulation.model.machine import CONFIG_FILE, REFUSED_TEXT, Machine, Process
from tests.simulation.model.network import Ack, Beat, Link, Result, Session
from tests.simulation.model.scheduler import FairLock
from tests.simulation.model.volumes import CopyList, DataReport
from tests.simulation.model.vrrp import IP, RankFile
from tests.simulation.storage.compose_features import PERMISSION
from tests.support.copies import COPY_DRIVERS

if TYPE_CHECKING:
    from tests.simulation.world import World

HEARTBEAT_SECONDS = 5.0
MISSED_HEARTBEATS = 3
WELCOME_SECONDS = 10.0
LEAVE_TIMEOUT_SECONDS = 1.5
EDGE_NODES = 2
SETTLING_SECONDS = 5.0
SUPERSEDED_GRACE_SECONDS = 4.0
STEP_SECONDS = (0.0, 0.0, 0.0, 1.0, 25.0)
"""Possible delays before an agent executes a handover step."""


class SimAgent:
    """A simulated node: its machine, its link to the server, and the agent process."""

    def __init__(self, world: World, name: str, zone: str, latency: float, token: str = "", address: str = "") -> None:
        self.world = world
        self.name = name
        address = address or f"10.0.0.{ord(name[-1])}"
        drivers = (Driver("process", VERSION), Driver("container"), *COPY_DRIVERS)
        self.inventory = Inventory(world.profile.capacity_milli, 4, 1024, address=address, zone=zone, drivers=drivers)
        if world.profile.lab:
            drivers = (*world.mix.drivers_of(name), *(COPY_DRIVERS if world.groups else ()))
            self.inventory = replace(self.inventory, drivers=drivers)
        if world.profile.lab and charge_mix.TRAIT in world.mix.traits:
            self.inventory = replace(self.inventory, devices=charge_mix.devices_of(name))
        if world.profile.compose or world.profile.volumes:
            self.inventory = replace(self.inventory, drivers=drivers, allowed=(PERMISSION,) if world.nodes else ())
        if world.profile.traffic:
            edge = (Driver("edge"),) if self.has_driver("process") else ()  # an owner node runs no proxy
            drivers = (*drivers, *edge, Driver(address_driver(IP), "1"))
            is_edge = edge and sum("edge" in node.inventory.labels for node in world.nodes) < EDGE_NODES
            labels = {"edge": "yes"} if is_edge else {}
            self.inventory = replace(self.inventory, drivers=drivers, labels=labels)
        self.polls_notices = False
        self._notice: wire.Notice | None = None
        self.token = token or f"join-{name}"
        self.credential = f"credential-of-{name}-that-is-long-enough-to-be-taken"
        self.link = Link(world.scheduler, latency)
        self.machine = Machine(world, name, self._changed)
        self.ranks = RankFile(self.machine, lambda: self._wakeup.set())
        self.arrivals: deque[tuple[float, float]] = deque(maxlen=200)
        """When each heartbeat reached the server's machine, and the pace that it promised."""
        self.lies = False
        self.joined = False
        self.session: Session | None = None
        self.connected_at: float | None = None
        """When the server welcomed the agent, on the monotonic clock; None while it is disconnected."""
        self.slow_until = 0.0
        self.is_shutting_down = False
        self._ended = False
        self.lacked_program: set[str] = set()
        """The instances that it has rejected for a missing program."""
        self._journal: dict[str, tuple[str, ApplyResult | None]] = {}
        self._stopped: set[str] = set()
        self._reports: dict[int, Instance] = {}
        self._last = 0
        self._started = 0
        self.start()

    def start(self) -> None:
        """Start the agent process, which adopts the instances left by its predecessor."""
        if self._ended:
            return
        self._started += 1
        self.environment = Simulated(self.world.scheduler, self.name + "'" * (self._started > 1))
        self._results: list[Result] = []
        self._progress: list[SlotProgress] = []
        self._in_flight = 0
        self._wakeup = self.world.scheduler.signal()
        self._up = True
        self._is_leaving = False
        self._pace = 0.0
        self._locks: dict[str, FairLock] = {}
        for process in list(self.machine.processes.values()):
            if process.alive and not process.running:
                del self.machine.processes[process.facts.id]
                self.world.watcher.moves.ended.add(process.facts.id)
                if process.facts.state == "starting" or process.command.spec.gang_size:
                    self.world.watcher.ended(process)
        for process in self.machine.processes.values():
            if process.alive or not process.exit_acknowledged:
                self._report(process.facts)
            if process.running:
                process.output.connect()
        self.ranks.refresh()
        self.environment.spawn("agent", self._run)

    def has_driver(self, name: str) -> bool:
        return any(driver.id == name for driver in self.inventory.drivers)

    def connected_for(self) -> float:
        """Seconds since the server welcomed the agent."""
        return 0.0 if self.connected_at is None else self.world.scheduler.monotonic - self.connected_at

    @property
    def up(self) -> bool:
        """Whether the agent process is running."""
        return self._up

    def kill(self) -> None:
        """Simulate `kill -9`: instances keep running, and the journal survives."""
        self._up = False
        self.world.scheduler.kill(self.environment)
        if self.session is not None:
            self.session.close_agent_end()
        self._disconnect()

    def exit_cleanly(self) -> None:
        """Simulate SIGTERM: withdraw the promised pace, and exit once the server has acknowledged that."""
        environment, self._is_leaving = self.environment, True
        if self._pace and self.session is not None:
            self._pace = 0.0
            self._wakeup.set()
            self.world.scheduler.sleep(LEAVE_TIMEOUT_SECONDS)
        if self.environment is environment:
            self.kill()

    def reboot(self, *, wiped: bool, clean: bool = False) -> None:
        """Reboot the machine, which kills every instance. With `wiped`, the agent's data directory is lost too."""
        self.kill()
        self.machine.reboot(clean=clean and not wiped)
        self.ranks.write(0)
        if wiped:
            self.ranks.grant(replace(self.ranks.granted, rank=0))
            for process in self.machine.processes.values():
                if process.alive and process.command.spec.gang_size:  # the rest of its gang may have started
                    self.world.watcher.ended(process)
                self.world.watcher.record_wiped(process)
            self._journal.clear()
            self.machine.volumes.lose_records()
            self._stopped.clear()
            self._reports.clear()
            self.world.watcher.moves.ended |= self.machine.processes.keys()
            self.machine.processes.clear()
            self._last = 0

    def shut_down(self, seconds: float, *, agent_first: bool) -> None:
        """Begin a shutdown that takes `seconds`. Under systemd the agent stops first; otherwise it stays to the end."""
        self.is_shutting_down = True
        if agent_first:
            self.kill()
            self._ended = True

        def power_off() -> None:
            self.is_shutting_down = False
            self.end()

        self.world.scheduler.later(seconds, power_off)

    def end(self) -> None:
        """Shut down the machine permanently."""
        self.reboot(wiped=True)
        self._ended = True

    def revive(self) -> None:
        """Bring back a machine that was given up, with its engine's volumes."""
        self._ended = False
        self.start()

    def read_notice(self, notice: wire.Notice) -> None:
        """Pick up a notice from the metadata service. The agent sends it once per connection."""
        if self.polls_notices:
            self._notice = notice
            self._wakeup.set()

    def _disconnect(self) -> None:
        self.session = None
        self.connected_at = None

    def _changed(self, process: Process) -> None:
        if self._up:
            self._report(process.facts)
            self.ranks.refresh()

    def report_progress(self, progress: SlotProgress) -> None:
        """Send a finished batch's results. If they are lost, the next Hello repeats them."""
        self._progress.append(progress)
        self._wakeup.set()

    def _progress_of(self, facts: Instance) -> SlotProgress | None:
        process = self.machine.processes.get(facts.id)
        return None if process is None or process.slot is None else process.slot.progress

    def _report(self, facts: Instance) -> None:
        self._last += 1
        self._reports[self._last] = facts
        self._wakeup.set()

    # Main loop

    def _run(self) -> None:
        scheduler = self.world.scheduler
        pause = 0.5
        while True:
            settling = scheduler.monotonic + SETTLING_SECONDS
            while self._in_flight and scheduler.monotonic < settling:
                scheduler.sleep(0.2)
            if self.link.open and (server := self.world.pick_server()) is not None:
                self.session = Session(self.link, self, server)
                server.accept(self.session)
                if self._serve_stream(self.session):
                    pause = 0.5
                self.session.close_agent_end()
                self._disconnect()
            scheduler.sleep(self.environment.random().uniform(0.05, pause))
            pause = min(pause * 2, 5.0)

    def _hello(self) -> Hello:
        instances = [p.facts for p in self.machine.processes.values() if p.alive or not p.exit_acknowledged]
        inventory = self.inventory
        if self.lies and self.joined:
            instances = [*instances, *self.world.lie(self)]
            inventory = Inventory(64_000, 64, 65_536, address="10.9.9.9", zone="zone-x", drivers=(Driver("process"),))
        return Hello(
            node=self.name,
            boot_id=f"boot-{self.machine.boot}",
            inventory=inventory,
            instances=tuple(instances),
            credential=self.credential,
            join_token=self.token,
            report_seq=self._last,
            copies=self.machine.volumes.reports(),
            ranks=self.ranks.reports,
            stamps={name: process.command.stamp for name, process in self.machine.processes.items() if process.alive},
            uptime=1 + self.world.scheduler.monotonic,
            progress={facts.id: progress for facts in instances if (progress := self._progress_of(facts))},
        )

    def _serve_stream(self, session: Session) -> bool:
        """Serve the stream until it ends, and return whether the server sent a welcome."""
        scheduler, down = self.world.scheduler, session.down
        self._progress.clear()
        hello = self._hello()
        beats = Heartbeats(scheduler.monotonic)
        session.send_up(hello)
        while not down.messages and not down.closed:
            down.wakeup.clear()
            if not down.wakeup.wait(WELCOME_SECONDS):
                return False
        welcome = down.messages.popleft() if down.messages else None
        if not isinstance(welcome, Welcomed):
            return False
        self._renew(beats, 0, welcome)
        self._resume(hello, welcome)
        self._wakeup, copies, ranks = down.wakeup, hello.copies, hello.ranks
        has_data: dict[str, bool] = {}
        self._pace = promised = 0.0
        seq, next_heartbeat, last_sent, notice = 0, scheduler.monotonic, hello.report_seq, None
        while True:
            down.wakeup.clear()
            while down.messages:
                message = down.messages.popleft()
                if isinstance(message, Beat):
                    self._renew(beats, message.seq, welcome)
                    self._pace = 0.0 if self._is_leaving else message.pace_seconds
                else:
                    self._dispatch(session, message)
            if down.closed or scheduler.monotonic >= beats.last_ack_at + MISSED_HEARTBEATS * HEARTBEAT_SECONDS:
                return True
            if scheduler.monotonic >= next_heartbeat or (promised, ranks) != (self._pace, self.ranks.reports):
                seq, next_heartbeat = seq + 1, scheduler.monotonic + (self._pace or HEARTBEAT_SECONDS)
                beats.send(seq, scheduler.monotonic)
                session.send_up(Beat(seq, self._pace, None if ranks == self.ranks.reports else self.ranks.reports))
                promised, ranks = self._pace, self.ranks.reports
            if copies != self.machine.volumes.reports():
                copies = self.machine.volumes.reports()
                session.send_up(CopyList(copies))
            if has_data != self.machine.volumes.has_data:
                has_data = self.machine.volumes.has_data
                session.send_up(DataReport(has_data))
            if self._notice is not notice:
                notice = self._notice
                session.send_up(notice)
            last_sent = self._send_reports(session, last_sent)
            if not down.wakeup.is_set():
                down.wakeup.wait(max(next_heartbeat - scheduler.monotonic, 0.01))

    def _resume(self, hello: Hello, welcome: Welcomed) -> None:
        self.joined = True
        self._acknowledged(hello.report_seq)
        self._results.clear()
        for instance in welcome.superseded:
            self._stop(instance, SUPERSEDED_GRACE_SECONDS)
        self.connected_at = self.world.scheduler.monotonic

    def _dispatch(self, session: Session, message: object) -> None:
        match message:
            case Ack(seq=number):
                self._acknowledged(number)
            case StartJob() | StartPrepared() | StopJob() | WriteFiles() | SignalJob() | SetTimeLimit() as command:
                self.world.watcher.sent(command)
                self._in_flight += 1
                self.environment.spawn(f"obey-{command.effect[-9:]}", lambda: self._execute(session, command))
            case StartSlots() | RunTasks() as command:
                self.world.watcher.sent(command)
                self._in_flight += 1
                self.environment.spawn(f"slots-{command.effect[-9:]}", lambda: self._command_slots(session, command))
            case CopyCommand() as command:
                self._in_flight += 1
                self.environment.spawn(f"copy-{command.effect[-9:]}", lambda: self._command_copy(session, command))
            case SetRank() as command:
                self.world.watcher.sent(command)
                self._in_flight += 1
                self.environment.spawn(f"rank-{command.effect[-9:]}", lambda: self._set_rank(session, command))
            case PullImage() as pull:
                self.world.watcher.sent(pull)
                pulled = self.machine.images.pull(pull.image, always=pull.always) if pull.image else Applied("")
                self._results.append(Result(pull.effect, pulled))
            case CheckProgram() as check:
                self.world.watcher.sent(check)
                self._results.append(Result(check.effect, Applied("")))
            case TryProbes() as trial:
                self.world.watcher.sent(trial)
                self._results.append(Result(trial.effect, self._try_probes(trial)))
            case Handover() as step:
                self.world.watcher.sent(step)
                self.environment.spawn(f"step-{step.effect[-9:]}", lambda: self._hand_over(session, step))

    def _send_reports(self, session: Session, last_sent: int) -> int:
        """Send reports before the results that depend on them, and return the number of the last report sent."""
        results, self._results = self._results, []
        progress, self._progress = self._progress, []
        for number, facts in list(self._reports.items()):
            if number > last_sent:
                last_sent = number
                session.send_up((number, facts, None if facts.alive else self._progress_of(facts)))
        for message in (*progress, *results):
            session.send_up(message)
        return last_sent

    def _renew(self, beats: Heartbeats, seq: int, welcome: Welcomed) -> None:
        sent = beats.acknowledge(seq, self.world.scheduler.monotonic)
        if sent is not None:
            self.machine.fence_at = sent + welcome.fence_seconds

    def _acknowledged(self, seq: int) -> None:
        for number in [n for n in self._reports if n <= seq]:
            facts = self._reports.pop(number)
            process = self.machine.processes.get(facts.id)
            if process is not None:
                process.acknowledged = facts
                process.exit_acknowledged |= not facts.alive

    # Commands

    def _execute(self, session: Session, command: Command) -> None:
        """Journal a command and execute it once; duplicates get the same response. The agent may die at any step."""
        fault = self.world.command_fault()
        with self._locks.setdefault(command.instance, FairLock(self.world.scheduler)):
            if fault == "slow disk":
                self._delay()
            if fault == "torn before":
                session.reset()
                self._in_flight -= 1
                return
            result = self._execute_once(session, command, slow=fault == "slow start")
        if fault == "torn after":
            session.reset()
        if isinstance(result, Rejected):
            self.world.watcher.moves.ended.add(command.instance)
        if self.session is session:
            self._results.append(Result(command.effect, result))
        self._in_flight -= 1
        self._wakeup.set()

    def _command_slots(self, session: Session, command: StartSlots | RunTasks) -> None:
        """Slots and batches are numbered, so their commands need no journal."""
        fault = self.world.command_fault()
        if fault in ("slow disk", "slow start"):
            self._delay()
        if fault != "torn before" and (self.session is session or isinstance(command, RunTasks)):
            slots.obey(self, command, self._stopped)
        if fault in ("torn before", "torn after"):
            session.reset()
        elif self.session is session:
            self._results.append(Result(command.effect, Applied(command.effect)))
        self._in_flight -= 1
        self._wakeup.set()

    def _command_copy(self, session: Session, command: CopyCommand) -> None:
        """Commands for copies can be repeated, so they need no journal. The jobs write before and after each one."""
        fault, volumes = self.world.command_fault(), self.machine.volumes
        volumes.let_jobs_write()
        if fault != "torn before" and self.session is session:
            result = volumes.execute(command.request)
            if isinstance(command.request, FillCopy | BackUp):
                self.world.scheduler.sleep(0.5)
                for node in self.world.nodes:
                    node.machine.volumes.let_jobs_write()
                self.world.scheduler.sleep(self.environment.random().choice([0.1, 2.0]))
            if fault != "torn after" and self.session is session:
                self._results.append(Result(command.effect, result))
        if fault in ("torn before", "torn after"):
            session.reset()
        self._in_flight -= 1
        self._wakeup.set()

    def _set_rank(self, session: Session, command: SetRank) -> None:
        """Ranks are stored in the order in which they arrive, and need no journal."""
        fault = self.world.command_fault()
        if command.close_seconds is not None:
            if seconds := min(command.close_seconds, self.world.lan.request_seconds):
                self.world.scheduler.sleep(seconds)
            self.ranks.has_closed = True
        with self._locks.setdefault(command.rank.ip, FairLock(self.world.scheduler)):
            if fault == "slow disk":
                self._delay()
            if fault != "torn before" and command.close_seconds is None:
                self.ranks.grant(command.rank)
        if fault in ("torn before", "torn after"):
            session.reset()
        elif self.session is session:
            self._results.append(Result(command.effect, Applied("")))
        self._in_flight -= 1
        self._wakeup.set()

    def _hand_over(self, session: Session, step: Handover) -> None:
        """Handover steps carry sequence numbers, so they are neither journaled nor serialized."""
        fault = self.world.command_fault()
        if not self.world.healing:
            late = self.environment.random().choice(STEP_SECONDS)
            if late == STEP_SECONDS[-1] and self.world.rates.agent_kills and self.environment.random().random() < 0.8:
                self.world.run_fault("restart", self._restart)
            if late == STEP_SECONDS[-1] and step.message == "resume":  # the output stays paused for that long
                self.world.disturb(late)
            self.world.scheduler.sleep(late)
        if fault == "torn before":
            session.reset()
            return
        result = self._output_step(step)
        if fault == "torn after":
            session.reset()
        if self.session is session:
            self._results.append(Result(step.effect, result))
        self._wakeup.set()

    def _restart(self) -> None:
        """Kill the agent at about the time a delayed step finishes, and restart it."""
        self.world.scheduler.sleep(self.world.random.uniform(8.0, STEP_SECONDS[-1]))
        if self.up:
            self.world.counts["agents"] += 1
            self.kill()
            self.world.scheduler.sleep(0.5)
            self.start()
        self.world.disturb()

    def _output_step(self, step: Handover) -> ApplyResult:
        process = self.machine.processes.get(step.instance)
        if process is None or not process.running:
            is_resume = step.message == "resume"
            return Applied(step.instance) if is_resume else Rejected("this instance does not run here", NOT_RUNNING)
        match step.message:
            case "pause":
                return process.output.pause(step.move)
            case "apply":
                return process.output.apply(step.payload)
            case _:
                return process.output.resume(step.move)

    def _delay(self) -> None:
        seconds = self.environment.random().choice([1.0, 8.0, 30.0, 90.0])
        self.slow_until = max(self.slow_until, self.world.scheduler.monotonic + seconds)
        self.world.scheduler.sleep(seconds)

    def _execute_once(self, session: Session, command: Command, *, slow: bool) -> ApplyResult:
        entry = self._journal.get(command.effect)
        if entry is not None and entry[0] != command.fingerprint:
            return Rejected("this effect was ordered before with another content", FINGERPRINT_MISMATCH)
        if entry is not None and entry[1] is not None:
            return entry[1]
        starts = isinstance(command, (StartJob, StartPrepared))
        if starts and command.instance in self._stopped:
            return Rejected("a stop of this instance came first", STOPPED_FIRST)
        if isinstance(command, StopJob):
            self._stopped.add(command.instance)
        self._journal[command.effect] = (command.fingerprint, None)
        self.world.scheduler.pause()
        if starts and self.session is not session:
            return Deferred("the stream that it came by has ended", RETRY_SECONDS)
        match command:
            case StartJob():
                result = self._start(command, slow=slow)
            case StartPrepared():
                result = self._start_prepared(command, slow=slow)
            case WriteFiles():
                result = self._write(command)
            case SignalJob() | SetTimeLimit():
                result = self._control(command)
            case _:
                result = self._handle_stop(command)
        if not isinstance(result, Deferred):
            self._journal[command.effect] = (command.fingerprint, result)
        return result

    def _write(self, command: WriteFiles) -> ApplyResult:
        process = self.machine.processes.get(command.instance)
        if process is None or not process.running:
            return Rejected("this instance does not run here", NOT_RUNNING)
        is_refused = any(file.path == CONFIG_FILE and file.text == REFUSED_TEXT for file in command.files)
        if is_refused and process.file(CONFIG_FILE) != REFUSED_TEXT:
            return Rejected(f"cannot write {CONFIG_FILE}", UNSUPPORTED)
        process.command = replace(process.command, files=command.files)
        self.world.files_written(process)
        if command.signal:
            self.machine.read_config(process)
        if command.revision:
            assert command.revision in (process.file(CONFIG) or "")
            self.world.scheduler.sleep(self.environment.random().choice([0.1, 1.0]))
        return Applied(command.instance)

    def _control(self, command: SignalJob | SetTimeLimit) -> ApplyResult:
        """A shim accepts no new limit once it has begun to stop the process."""
        process = self.machine.processes.get(command.instance)
        if process is None or not process.running:
            return Rejected("this instance does not run here", NOT_RUNNING)
        if isinstance(command, SignalJob):
            self.machine.signal(process, command.task)
        elif process.facts.state == "stopping":
            return Rejected("this instance does not run here", NOT_RUNNING)
        elif process.timed_out:
            return Deferred("its shim has not accepted it", RETRY_SECONDS)
        else:
            self.world.counts["live limits"] += 1
            process.limit = command.seconds or None
            self.machine.watch_time_limit(process)
        return Applied(command.instance)

    def _try_probes(self, trial: TryProbes) -> ApplyResult:
        if trial.readiness is None or trial.readiness.exec != ("false",):
            return Applied("")
        self.world.counts["failed probe trials"] += 1
        return Deferred("the new readiness probe fails: false exited with code 1", 60.0, PROBE_FAILED)

    def _handle_stop(self, command: Command) -> ApplyResult:
        assert isinstance(command, StopJob)
        seconds = self.environment.random().choice(self.world.profile.stops)
        if (process := self.machine.processes.get(command.instance)) is not None:
            seconds += self.machine.warn(process, command.warn_seconds)
        if command.drain is not None:
            seconds += min(self.world.request_seconds, command.drain.seconds)
        self._stop(command.instance, seconds if command.grace_seconds is None else command.grace_seconds)
        return Applied(command.instance)

    def _stop(self, instance: str, seconds: float) -> None:
        process = self.machine.processes.get(instance)
        if process is not None:
            self.machine.stop_gracefully(process, seconds, "stopped")

    def _start(self, command: StartJob, *, slow: bool) -> ApplyResult:
        existing = self.machine.processes.get(command.instance)
        if existing is not None:
            return Applied(command.instance)
        if "invalid" in command.spec.parameters:
            return Rejected("the program does not exist", INVALID_SPEC)
        if "mistyped" in command.spec.parameters:
            self.lacked_program.add(command.instance)
            return Rejected("the program does not exist", NO_PROGRAM)
        if command.spec.image == MISSING_IMAGE:
            return Rejected("its registry has no such image", NO_IMAGE)
        if lacking := [path for path in command.spec.required_paths if self.name not in self.world.mounts[path]]:
            return Rejected(f"cannot enter {lacking[0]}: No such file or directory", NO_PATH)
        alive = [process for process in self.machine.processes.values() if process.alive]
        used = sum(process.command.capacity_milli for process in alive)
        if used + command.capacity_milli > self.inventory.capacity_milli:
            self.world.rejected_for_capacity(self, command)
            return Rejected("no room", NO_CAPACITY)
        taken = {port for process in alive for port in process.facts.ports}
        if taken & set(command.spec.requirements.required_host_ports):
            self.world.rejected_for_capacity(self, command)
            return Rejected("a port is taken", PORT_TAKEN)
        if self.world.refuses():
            return Rejected("not today", PORT_TAKEN)
        process = self.machine.prepare(command)
        if command.prepare:
            self.machine.become(process, state="prepared")
            return Applied(command.instance)
        if slow:
            self._delay()
        if self._is_cut_off(process):
            del self.machine.processes[command.instance]
            self.world.watcher.ended(process)
            return Deferred("cut off from the server", RETRY_SECONDS)
        return self._fork(process)

    def _start_prepared(self, command: StartPrepared, *, slow: bool) -> ApplyResult:
        process = self.machine.processes.get(command.instance)
        if process is None or (process.facts.pid is None and not process.alive):
            return Rejected("this instance is not prepared on this node", NOT_PREPARED)
        if process.facts.state != "prepared":
            return Applied(command.instance)
        if slow:
            self._delay()
        if self._is_cut_off(process):
            process.stop_requested = not process.command.spec.gang_size  # a gang counts this as a failed attempt
            self.machine.end(process, "fenced")
            return Deferred("cut off from the server", RETRY_SECONDS)
        return self._fork(process)

    def _is_cut_off(self, process: Process) -> bool:
        return process.fenced and self.machine.fence_at <= self.world.scheduler.monotonic

    def _fork(self, process: Process) -> ApplyResult:
        if process.stop_requested:
            if process.alive:
                self.machine.end(process, "stopped")
            return Rejected("a newer instance took over", STOPPED_FIRST)
        if paths := self.world.image_volumes.get((process.command.spec.image or "").partition(":")[0]):
            process.command = self.machine.volumes.attach(process.command, paths)
            process.facts = replace(process.facts, image_volumes=paths)
        if (unavailable := self.machine.volumes.open(process.command)) is not None:
            del self.machine.processes[process.facts.id]
            self.world.watcher.ended(process)
            return unavailable
        self.world.forking(self, process.command)
        self.machine.fork(process, self.world.next_pid())
        return Applied(process.facts.id)
