"""The network between nodes and the server: links that can be cut, and streams that delay or lose messages."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from rmctl.api.agents.messages import Hello
from rmctl.controllers.providers.agent_commands import Command
from rmctl.resources.records.effect import ApplyResult
from rmctl.resources.records.floating import Rank
from tests.simulation.model.scheduler import Scheduler

if TYPE_CHECKING:
    from tests.simulation.model.agent import SimAgent
    from tests.simulation.model.server import SimServer


@dataclass(frozen=True)
class Beat:
    """A heartbeat, or its acknowledgement."""

    seq: int
    pace_seconds: float = 0.0
    """The interval that the agent promises, or that the server asks for."""
    ranks: tuple[Rank, ...] | None = None


@dataclass(frozen=True)
class Ack:
    """Acknowledges that reports up to `seq` are stored."""

    seq: int


@dataclass(frozen=True)
class Result:
    """An agent's response to a command."""

    effect: str
    answer: ApplyResult


class Direction:
    """One direction of a link. As with TCP, messages stay in order and are buffered while the link is down."""

    def __init__(self, scheduler: Scheduler, latency: float) -> None:
        self.latency = latency
        self.open = True
        self._scheduler = scheduler
        self._held: list[Callable[[], None]] = []
        self._last = 0.0

    def carry(self, deliver: Callable[[], None]) -> None:
        self._last = max(self._last, self._scheduler.monotonic + self.latency)
        self._scheduler.later(self._last - self._scheduler.monotonic, lambda: self._arrive(deliver))

    def restore(self) -> None:
        self.open = True
        held, self._held = self._held, []
        for deliver in held:
            deliver()

    def _arrive(self, deliver: Callable[[], None]) -> None:
        if self.open:
            deliver()
        else:
            self._held.append(deliver)


class Link:
    """The link between one node and the server, in both directions."""

    def __init__(self, scheduler: Scheduler, latency: float) -> None:
        self._latency = latency
        self.up = Direction(scheduler, latency)
        self.down = Direction(scheduler, latency)

    @property
    def open(self) -> bool:
        return self.up.open and self.down.open

    def cut(self) -> None:
        self.up.open = self.down.open = False

    def restore(self) -> None:
        for direction in (self.up, self.down):
            direction.latency = self._latency
            direction.restore()


class End:
    """One end of a stream: the received messages, and whether this side is closed."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.messages: deque[object] = deque()
        self.closed = False
        self.wakeup = scheduler.signal()

    def put(self, message: object) -> None:
        if not self.closed:
            self.messages.append(message)
            self.wakeup.set()

    def close(self) -> None:
        self.closed = True
        self.wakeup.set()


class Session:
    """An ordered stream. When one end closes, the peer finds out only after the link's delay."""

    def __init__(self, link: Link, agent: SimAgent, server: SimServer) -> None:
        self.agent = agent
        self.server = server
        self._link = link
        self.up = End(server.world.scheduler)
        """Read by the server."""
        self.down = End(server.world.scheduler)
        """Read by the agent."""
        self.stored_pace = 0.0

    def send_up(self, message: object) -> None:
        self._link.up.carry(lambda: self._arrive(message))

    def _arrive(self, message: object) -> None:
        if isinstance(message, Beat | Hello) and not self.up.closed:
            pace = message.pace_seconds if isinstance(message, Beat) else 0.0
            self.agent.arrivals.append((self.server.world.scheduler.monotonic, pace))
        self.up.put(message)

    def send_down(self, message: object) -> None:
        self._link.down.carry(lambda: self.down.put(message))

    def close_agent_end(self) -> None:
        """Close the agent's end."""
        self.down.closed = True
        self._link.up.carry(self.up.close)

    def close_server_end(self) -> None:
        """Close the server's end."""
        self.up.closed = True
        self._link.down.carry(self.down.close)

    def reset(self) -> None:
        """Break the connection for both sides, and lose the messages in transit."""
        self.up.close()
        self.down.close()

    def deliver(self, command: Command) -> None:
        self.send_down(command)

    def close(self, reason: str) -> None:
        self.close_server_end()
