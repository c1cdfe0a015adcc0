"""A fake node agent that runs as a task in the server process.

Its state is in `ExternalState`, which survives a kill.
"""

from __future__ import annotations

from collections import deque

from rmctl.api.agents.messages import Hello
from rmctl.controllers.providers.agent_commands import Command
from rmctl.controllers.providers.agent_driver import Connections
from rmctl.resources.records.agent_report import Driver, Inventory
from rmctl.store import effects
from rmctl.store.store import Store
from tests.crash.outside import ExternalState
from tests.simulation.model.scheduler import Scheduler
from tests.support.agent_facts import UnbatchedFacts, hurry

HEARTBEAT_SECONDS = 5.0
LATENCY_SECONDS = 0.05
MIN_WAIT_SECONDS = 0.001
"""A shorter wait could be lost to rounding, and the clock would never advance."""


class Agent:
    """Connects, executes commands, delivers the reports in its outbox, and sends heartbeats."""

    def __init__(
        self,
        name: str,
        store: Store,
        connections: Connections,
        outside: ExternalState,
        clock: Scheduler,
        *,
        capacity_milli: int = 4000,
    ) -> None:
        self.name = name
        self._capacity_milli = capacity_milli
        self._store = store
        self._connections = connections
        self._outside = outside
        self._clock = clock
        self._changed = clock.signal()
        self._commands: deque[Command] = deque()

    def deliver(self, command: Command) -> None:
        self._commands.append(command)
        self._changed.set()

    def close(self, reason: str) -> None:
        """Never called: the server is always killed."""

    def run(self, facts: UnbatchedFacts, token: str) -> None:
        self._send_hello(facts, token)
        last_heartbeat = self._clock.monotonic
        while True:
            self._changed.clear()
            due = self._outside.advance(self.name, self._clock.now)
            report = self._outside.next_report(self.name)
            since = self._clock.monotonic - last_heartbeat
            if self._commands:
                self._execute(self._commands.popleft(), facts)
            elif report is not None:
                stop_command = facts.report(self.name, *report)
                self._outside.acknowledged(self.name, report[0])
                if stop_command is not None:
                    self.deliver(stop_command)
            elif since >= HEARTBEAT_SECONDS:
                last_heartbeat = self._clock.monotonic
                facts.heartbeats((self.name,))
            else:
                remaining = min(HEARTBEAT_SECONDS - since, HEARTBEAT_SECONDS if due is None else due)
                self._changed.wait(max(remaining, MIN_WAIT_SECONDS))

    def _send_hello(self, facts: UnbatchedFacts, token: str) -> None:
        seq = self._outside.last_seq()
        facts.hello(
            Hello(
                node=self.name,
                boot_id="boot-1",
                inventory=Inventory(
                    self._capacity_milli,
                    4,
                    1024,
                    address="10.0.0.1",
                    zone=f"zone-{self.name}",
                    drivers=(Driver("process"),),
                ),
                instances=self._outside.instances(self.name),
                credential=f"credential-of-{self.name}-that-is-long-enough-to-be-taken",
                join_token=token,
                report_seq=seq,
            )
        )
        self._outside.acknowledged(self.name, seq)
        self._connections.register(self.name, self)
        hurry(facts, self.name)

    def _execute(self, command: Command, facts: UnbatchedFacts) -> None:
        """Execute a command, with simulated latency for both the command and its response."""
        uid, _, key = command.effect.partition(":")
        with self._store.read() as tx:
            record = effects.find(tx, uid, key)
        if record is None or record.fingerprint != command.fingerprint:
            self._outside.unrecorded(command.effect)
        self._clock.sleep(LATENCY_SECONDS)
        response = self._outside.execute(self.name, command, self._clock.now)
        self._clock.sleep(LATENCY_SECONDS)
        if not self._connections.resolve(self.name, command.effect, response):
            hurry(facts, self.name)
