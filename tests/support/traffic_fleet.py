"""The real controllers on a virtual clock, with agents that keep a heartbeat pace and a model of VRRP."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from rmctl.controllers.providers.agent_commands import SetRank, StartJob, WriteFiles
from rmctl.controllers.providers.certificate_errors import Unusable
from rmctl.controllers.providers.certificates import CertificateDriver
from rmctl.controllers.providers.elastic_ips import ElasticIpDriver
from rmctl.resources.records.agent_report import Driver
from rmctl.resources.records.effect import Applied, Deferred
from rmctl.resources.records.floating import Rank, address_driver
from rmctl.store.auth.secrets import SecretFiles
from tests.support.builders import a_pool
from tests.support.cloud_stage import Clouds
from tests.support.elastic_fleet import DRIVERS, FIXED, ElasticFleet

IP = "192.0.2.10"
TRAFFIC_DRIVERS = (*DRIVERS, Driver("edge"), Driver(address_driver(IP), "1"))


class RefusingAuthority:
    def __init__(self, fleet: TrafficFleet) -> None:
        self._fleet = fleet

    def register(self) -> tuple[str, str]:
        return "https://ca.invalid/account", "thumbprint"

    def open_order(self, _host: str, _key: str) -> str:
        self._fleet.orders.append(self._fleet.clock.time)
        return "https://ca.invalid/order"

    def finish_order(self, *_: object) -> str:
        raise Unusable("no such host")


class TrafficFleet(ElasticFleet):
    def __init__(self, directory: Path, clouds: Clouds) -> None:
        self.ranks: dict[str, Rank] = {}
        self.files: dict[str, dict[str, str]] = {}
        """The latest files of each instance."""
        self.unheard: set[str] = set()
        self.slow_to_reload: set[str] = set()
        """The nodes that confirm no new files for now."""
        self.executed: list[str] = []
        """The type of each command so far."""
        self.closings: list[tuple[str, float]] = []
        """Each node that was asked to close the address's connections, with the time that its requests got."""
        self.closes_connections = True
        self.orders: list[float] = []
        self.ec2: Any = None
        super().__init__(directory, clouds)

    def _other_drivers(self) -> list[Any]:
        files = SecretFiles(self._directory / "secrets", self.clock.token)
        certificates = CertificateDriver(self.store, files, self.clock, lambda *_: RefusingAuthority(self))
        return [certificates, ElasticIpDriver(lambda *arguments: self.ec2(*arguments))]

    def set_up(self, nodes: int) -> None:
        self.apply("pool/local", a_pool(tiers=[{**FIXED, "packingStrategy": "spread"}]))
        for name in "abcd"[:nodes]:
            self.ranks[name] = Rank(IP)
            self.join(name, 4, TRAFFIC_DRIVERS)
        self._elect()

    def advance(self, seconds: float, step: float = 0.5) -> None:
        end = self.clock.time + seconds
        while self.clock.time < end:
            self.clock.time = min(self.clock.time + step, end)
            heard = [name for name in self.agents if name not in self.unheard]
            self.facts.heartbeats(heard)
            for name in heard:
                self.facts.pace(name, self.facts.watched.pace_of(name))
            self.manager.overdue_detector.check()
            self.manager.silence_detector.enqueue_silent_nodes()
            self._sync_agents_with_instances()
            self._elect()
            self._settle()

    def set_ready(self, job: str, *, ready: bool) -> None:
        status = self.get(job).status
        self.agents[status.node].report(status.instance_id, ready=ready)
        self._settle()

    def stop_keepalived(self, node: str) -> None:
        self._report_rank(node, held=False, stopped=True)

    def start_keepalived(self, node: str) -> None:
        self._report_rank(node, stopped=False)

    def _report_rank(self, node: str, **fields: Any) -> None:
        self.ranks[node] = replace(self.ranks[node], **fields)
        self.facts.ranks(node, (self.ranks[node],))
        self._settle()

    def _execute_commands(self) -> None:
        while self.commands:
            agent, command = self.commands.pop(0)
            if isinstance(command, SetRank) and agent.name in self.unheard:
                self._connections.resolve(agent.name, command.effect, Deferred("the agent has not responded", 1.0))
                continue
            if isinstance(command, WriteFiles) and agent.name in self.slow_to_reload:
                self._connections.resolve(agent.name, command.effect, Deferred("", 0.5))
                continue
            if isinstance(command, SetRank) and command.close_seconds is not None:
                self.closings.append((agent.name, command.close_seconds))
                if not self.closes_connections:
                    self._connections.resolve(agent.name, command.effect, Deferred("requests are open", 1.0))
                    continue
            self.executed.append(type(command).__name__)
            if isinstance(command, StartJob | WriteFiles):
                self.files[command.instance] = {file.path: file.text for file in command.files}
            if isinstance(command, SetRank):
                before = self.ranks[agent.name]
                self.ranks[agent.name] = replace(command.rank, held=before.held, stopped=before.stopped)
                self.facts.ranks(agent.name, (self.ranks[agent.name],))
            result = Applied("") if isinstance(command, SetRank) else agent.execute(command)
            if isinstance(command, StartJob) and command.instance in agent.instances:
                agent.report(command.instance, ports=command.spec.requirements.host_ports)
            self._connections.resolve(agent.name, command.effect, result)

    def _elect(self) -> None:
        def is_ready(node: str) -> bool:
            instances = self.agents[node].instances if node in self.agents and node not in self.unheard else {}
            granted = () if self.ranks[node].stopped else self.ranks[node].instances
            return any(instances[name].state == "ready" for name in granted if name in instances)

        holder = max(
            filter(is_ready, self.ranks), key=lambda node: (self.ranks[node].rank, self.ranks[node].held), default=None
        )
        for node in self.ranks.keys() - self.unheard:
            self.ranks[node] = replace(self.ranks[node], held=node == holder)
            self.facts.ranks(node, (self.ranks[node],))


@contextmanager
def traffic_fleet(directory: Path, clouds: Clouds) -> Iterator[TrafficFleet]:
    fleet = TrafficFleet(directory, clouds)
    try:
        yield fleet
    finally:
        fleet.store.close()
