"""Fake machines that send what current agents send, and record what the server made them run."""

from __future__ import annotations

import asyncio
import time
from ipaddress import IPv4Address
from typing import NamedTuple

from rmctl.agent.jobs.usage import HEARTBEATS_PER_SAMPLE
from rmctl.agent.server.session import DIRECTORY_CHECK_SECONDS
from rmctl.api.proto import agent_pb2 as wire
from rmctl.resources.version import VERSION
from tests.support.edge_traffic import SERVER
from tests.support.fake_agents import HEARTBEAT_SECONDS
from tests.support.fake_workers import Worker

ZONES = 8
"""One zone is less than the fifth of a pool at which the brake engages."""
EDGE_NODES = 3
NODE_VCPU = 8
HEARTBEATS_PER_DIRECTORY_CHECK = round(DIRECTORY_CHECK_SECONDS / HEARTBEAT_SECONDS)
MACHINE_USAGE = wire.MachineUsage(cpu_milli=4000, cpu_total_milli=8000, memory_bytes=2**32, memory_total_bytes=2**40)


class Started(NamedTuple):
    instance: str
    release: int


class StartLog:
    """Checks each start for a cause: a new job, a newer release, or a predecessor on a drained or silent machine."""

    def __init__(self) -> None:
        self.latest: dict[str, Started] = {}
        self.displaced: set[str] = set()
        """The instances that may be replaced, each once."""
        self.without_cause: list[str] = []

    def record(self, job: str, started: Started) -> None:
        previous = self.latest.get(job)
        if previous and started.release <= previous.release and previous.instance not in self.displaced:
            self.without_cause.append(job)
        self.latest[job] = started


class Machine(Worker):
    def __init__(self, number: int, log: StartLog) -> None:
        super().__init__(f"node-{number}", "obeys", NODE_VCPU)
        self.zone = f"zone-{number % ZONES}"
        self.address = str(IPv4Address("127.1.0.1") + number)
        self.is_edge = number < EDGE_NODES
        self.is_draining = False
        self.releases: dict[str, int] = {}
        """The release of each instance that has run here, except proxies."""
        self.slowest_heartbeat_seconds = 0.0
        self._log = log
        self._proxy = self._proxy_config = ""
        self._prepared: dict[str, wire.Start] = {}
        self._journal: set[str] = set()
        self._heartbeats_sent: dict[int, float] = {}

    def workload(self) -> list[wire.Instance]:
        """Return the running instances, except proxies."""
        return [instance for name, instance in self.instances.items() if name in self.releases]

    def backends(self) -> set[tuple[str, str]]:
        """Return each job that the machine's proxy forwards to, with its endpoint."""
        if self._proxy not in self.instances:
            return set()
        return {(job, endpoint) for job, _, _, endpoint in SERVER.findall(self._proxy_config)}

    def hello(self) -> wire.Hello:
        self._up = asyncio.Queue()  # a Hello replaces the messages before it
        self._heartbeats_sent.clear()
        hello = super().hello()
        hello.agent_version = VERSION
        inventory = hello.inventory
        inventory.zone, inventory.address = self.zone, self.address
        del inventory.drivers[:]
        inventory.drivers.extend(wire.Driver(id=name, version=VERSION) for name in ("process", "edge"))
        return hello

    def heartbeat(self, seq: int) -> wire.Heartbeat:
        self._heartbeats_sent[seq] = time.monotonic()
        heartbeat = wire.Heartbeat(seq=seq, sent_at=time.time())
        if seq % HEARTBEATS_PER_SAMPLE == 0:
            heartbeat.usage.machine.CopyFrom(MACHINE_USAGE)
            for instance in self.instances:
                heartbeat.usage.instances.add(instance_id=instance, cpu_milli=500, memory_bytes=2**27)
            if self.is_edge:
                heartbeat.usage.requests.counts_instances = True
        if seq % HEARTBEATS_PER_DIRECTORY_CHECK == 0:
            heartbeat.kept.extend(self._directories.values())
        return heartbeat

    def receive(self, down: wire.Down) -> None:
        for instance in down.welcome.superseded:
            self._end(instance, signal=15)
        if sent_at := self._heartbeats_sent.pop(down.ack.heartbeat, None):
            self.slowest_heartbeat_seconds = max(self.slowest_heartbeat_seconds, time.monotonic() - sent_at)
        super().receive(down)

    def execute(self, command: wire.Command) -> None:
        if command.effect_id not in self._journal:
            self._journal.add(command.effect_id)
            self._execute_once(command)
        self._result(command.effect_id)

    def _execute_once(self, command: wire.Command) -> None:
        for file in (*command.start.files, *command.write_files.files):
            if file.path == "proxy.conf":
                self._proxy_config = file.text
        match command.WhichOneof("action"):
            case "start" if command.start.defer_start:
                self._prepare(command.start)
            case "start":
                self._launch(command.start)
            case "start_prepared":
                self._launch(self._prepared.pop(command.start_prepared.instance_id))
            case "stop":
                self._end(command.stop.instance_id, signal=15)

    def _prepare(self, start: wire.Start) -> None:
        self._prepared[start.instance_id] = start
        instance = self._running(start, start)
        instance.state, instance.pid, instance.started_at = wire.PREPARED, 0, 0
        self._report(instance)

    def _launch(self, start: wire.Start) -> None:
        release = int(start.env.get("RELEASE", "0"))
        self._log.record(start.job, Started(start.instance_id, release))
        if self.is_draining:
            self._log.displaced.add(start.instance_id)
        if start.proxy:
            self._proxy = start.instance_id
        else:
            self.releases[start.instance_id] = release
        instance = self._running(start, start)
        instance.ports.extend(start.ports)
        self._report(instance)
        instance.state, instance.ready_at = wire.READY, time.time()
        self._report(instance)
