"""Floating addresses: each agent's rank file, and a LAN on which the highest rank holds the address."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from rmctl.resources.records.floating import Rank

if TYPE_CHECKING:
    from tests.simulation.model.machine import Machine
    from tests.simulation.world import World

IP = "192.0.2.10"
ELECTION_SECONDS = 0.7


class RankFile:
    """Only a running agent writes the file, but keepalived keeps acting on it."""

    def __init__(self, machine: Machine, on_change: Callable[[], None]) -> None:
        self._machine, self._on_change = machine, on_change
        self.granted = Rank(IP)
        self.value = 0
        self.held = False
        self.stopped = False
        """Whether keepalived is not running."""
        self.has_closed = False
        """Whether the node has closed its connections since it got the address."""

    @property
    def reports(self) -> tuple[Rank, ...]:
        report = replace(self.granted, held=self.held, stopped=self.stopped)
        return (report,) if self._machine.world.profile.traffic else ()

    def run_keepalived(self, *, running: bool) -> None:
        self.stopped, self.held = not running, self.held and running
        self._on_change()
        self._machine.world.lan.call_election()

    def grant(self, rank: Rank) -> None:
        self.granted = rank if rank.rank else Rank(IP)
        self.refresh()
        self._on_change()

    def refresh(self) -> None:
        """Write the granted rank while one of its instances is ready or closing, and otherwise 0."""
        facts = (each.facts for each in map(self._machine.processes.get, self.granted.instances) if each)
        self.write(self.granted.rank * any(each.state in ("ready", "stopping") and each.ready for each in facts))

    def write(self, value: int) -> None:
        if value != self.value:
            self.value = value
            self.hold(held=self.held and bool(value))
            self._machine.world.lan.call_election()

    def hold(self, *, held: bool) -> None:
        if held != self.held:
            self.held, self.has_closed = held, False
            self._on_change()


class Lan:
    """A cut link to the server does not affect VRRP, unless the node is also isolated."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.isolated: set[str] = set()
        self.request_seconds = 0.0
        """How long the requests to the edge's address take."""

    def call_election(self) -> None:
        self._world.scheduler.later(ELECTION_SECONDS, self._elect)

    def _elect(self) -> None:
        """An equal rank does not preempt the holder."""
        candidates = [node for node in self._world.nodes if node.ranks.value and not node.ranks.stopped]
        connected = (node for node in candidates if node.name not in self.isolated)
        winner = max(connected, key=lambda node: (node.ranks.value, node.ranks.held, node.name), default=None)
        for node in candidates:
            node.ranks.hold(held=node is winner or node.name in self.isolated)
