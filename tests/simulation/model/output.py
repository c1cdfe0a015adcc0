"""A simulated instance's output, which a handover transfers from one instance to another.

Models the protocol on the agent's job socket, and a job that responds late or not at all.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from rmctl.agent.errors import MOVE_OVER, NO_RESPONSE, NOT_READY, NOT_RUNNING
from rmctl.agent.jobs.handover import RESPONSE_TIMEOUT_SECONDS, RETRY_SECONDS
from rmctl.resources.records.effect import Applied, ApplyResult, Deferred, Rejected

if TYPE_CHECKING:
    from tests.simulation.model.machine import Machine, Process

JOB_DELAY_SECONDS = (0.0, 0.1, 0.1, 0.5, 3.0)
"""Delays before a job acts on an instruction, and again before it confirms."""


class Output:
    """`flows` is the job's actual state. The other fields model files in the instance's directory."""

    def __init__(self, machine: Machine, process: Process) -> None:
        self.flows = False
        self.over = 0
        """The latest move that is known to have finished."""
        self.paused_by = 0
        """The move that has paused the output, or 0."""
        self._position: str | None = None
        self._offers = False
        self._start_at: str | None = None
        self._took_over = not process.command.takes_over
        self._machine = machine
        self._process = process
        self._mute = bool(process.command.spec.parameters.get("mute"))
        self._outstanding = ""
        self._connections = 0
        self._changed = machine.world.scheduler.signal()

    @property
    def is_held(self) -> bool:
        """Whether the agent has told the job to pause, or is still waiting for it to take over."""
        return bool(self.paused_by) or not self._took_over

    def begin(self) -> None:
        """Handle process startup. A handover target waits for instructions before it produces output."""
        if self._took_over:
            self._start_output()
        else:
            self._instruct()

    def connect(self) -> None:
        """Reconnect the job to a restarted agent, which resends the current instruction."""
        self._connections += 1
        self._outstanding = ""
        self._instruct()

    # Server commands

    def pause(self, move: int) -> ApplyResult:
        if not self._took_over:
            return Rejected("it has not taken over yet", NOT_READY)
        if move <= self.over or move < self.paused_by:
            return Rejected(f"move {move} is over", MOVE_OVER)
        if move != self.paused_by:
            self.paused_by, self._position = move, None
            self._machine.world.watcher.moves.check_paused(self._process)
            self._instruct()
        self._wait(lambda: self.paused_by != move or self._position is not None)
        if not self._process.running:
            return Rejected("it has exited", NOT_RUNNING)
        if self.paused_by != move:
            return Rejected(f"move {move} is over", MOVE_OVER)
        if self._position is not None:
            return Applied(self._position)
        self.resume(move)
        return Rejected("it has not answered", NO_RESPONSE)

    def apply(self, position: str) -> ApplyResult:
        if not self._offers:
            return Rejected("it is not ready to take over", NOT_READY)
        if self._start_at is None:
            self._start_at = position
            self._instruct()
        self._wait(lambda: self._took_over)
        if self._took_over:
            return Applied(self._process.facts.id)
        if not self._process.running:
            return Rejected("it has exited", NOT_RUNNING)
        return Deferred("it has not confirmed yet", RETRY_SECONDS)

    def resume(self, move: int) -> ApplyResult:
        self.over = max(self.over, move)
        if 0 < self.paused_by <= move:
            self.paused_by, self._position = 0, None
            self._instruct()
        return Applied(self._process.facts.id)

    # The job's side

    def _instruction(self) -> str:
        if self.paused_by:
            return f"pause {self.paused_by}"
        if self._took_over:
            return "start"
        return "take over" if self._start_at is None else "apply"

    def _instruct(self) -> None:
        """Send the job its current instruction, unless a response is still outstanding."""
        if self._outstanding or self._mute:
            return
        line, connection = self._instruction(), self._connections
        self._outstanding = line
        self._later(lambda: self._execute(line, connection))

    def _later(self, call: Callable[[], None]) -> None:
        self._machine.world.scheduler.later(self._machine.world.random.choice(JOB_DELAY_SECONDS), call)

    def _execute(self, line: str, connection: int) -> None:
        if connection != self._connections or not self._process.running:
            return
        if line.startswith("pause"):
            self.flows = False
        elif line != "take over":
            self._start_output()
        self._later(lambda: self._respond(line, connection))

    def _respond(self, line: str, connection: int) -> None:
        if connection != self._connections or not self._process.running:
            return
        if not self._machine.world.node(self._machine.name).up:
            return
        self._outstanding = ""
        if line != self._instruction():
            self._instruct()
            return
        match line:
            case "take over":
                self._offers = True
                self._machine.become(self._process, handover="warm")
            case "apply":
                self._took_over = True
                self._machine.world.counts["handovers"] += 1
            case "start":
                pass
            case _:
                self._position = "41"
        self._changed.set()

    def _start_output(self) -> None:
        if not self.flows:
            self.flows = True
            self._machine.world.watcher.moves.output_started(self._machine.name, self._process)

    def _wait(self, done: Callable[[], bool]) -> None:
        clock = self._machine.world.scheduler
        until = clock.monotonic + RESPONSE_TIMEOUT_SECONDS
        while not done() and self._process.running and clock.monotonic < until:
            self._changed.clear()
            self._changed.wait(min(until - clock.monotonic, 1.0))
