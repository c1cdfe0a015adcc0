"""A simulated machine: processes that start, become ready and exit, and the fence that stops them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from rmctl.agent.shim.processes import FENCED, RESTARTED, STOPPED
from rmctl.controllers.providers.agent_commands import StartJob
from rmctl.resources.canonical_json import digest_of
from rmctl.resources.kinds.job import JobSpec
from rmctl.resources.records.agent_report import Instance
from rmctl.resources.records.exits import NODE_SHUTDOWN, ExitCause
from tests.simulation.model.images import MISSING_IMAGE, ImageCache
from tests.simulation.model.output import Output
from tests.simulation.model.volumes import SimVolumes

if TYPE_CHECKING:
    from tests.simulation.model.slots import SimSlot
    from tests.simulation.world import World

READY_SECONDS = 1.0
FENCE_GRACE_SECONDS = 9.0
CONFIG_FILE = "app.conf"
READY_LIST = "upstreams"
STATE_FILE = "state"
BAD_TEXT = "bad"
"""A job exits soon after it has read a configuration file with this text."""
REFUSED_TEXT = "refused"
"""The agent cannot write a configuration file with this text for a running instance."""
BROKEN = "broken"
"""A job exits soon after it has started if its RELEASE variable begins with this text."""
BAD_TEXT_SECONDS = 0.5
REASONS = {"stopped": STOPPED, "fenced": FENCED, "nodeLost": RESTARTED, "nodeShutdown": NODE_SHUTDOWN}


def lacks_image_or_secret(spec: JobSpec) -> bool:
    """The simulation has no secrets, and never publishes the missing image."""
    return spec.image == MISSING_IMAGE or bool(spec.secret_env)


def always_exits(spec: JobSpec) -> bool:
    """Whether every instance with this spec exits without being stopped."""
    config = spec.files.get(CONFIG_FILE)
    has_bad_config = config is not None and config.digest == digest_of(BAD_TEXT)
    return has_bad_config or "exits" in spec.parameters or "unready" in spec.parameters


@dataclass
class Process:
    """An instance's actual state. A `fenced` process stops itself at the fence deadline."""

    facts: Instance
    command: StartJob
    began: float
    stop_requested: bool = False
    """Whether it was asked to stop, as opposed to exiting on its own."""
    exit_acknowledged: bool = False
    """Whether the server has acknowledged its exit."""
    acknowledged: Instance | None = None
    """The latest facts that the server has acknowledged."""
    image_digest: str | None = None
    slot: SimSlot | None = None
    limit: float | None = None
    """The time limit that its shim has."""
    timer: object = None
    """Identifies the latest deadline, which replaces the earlier ones."""
    warned_of: float = 0.0
    was_signalled: bool = False
    timed_out: bool = False
    output: Output = field(init=False)

    @property
    def alive(self) -> bool:
        return self.facts.alive

    @property
    def running(self) -> bool:
        return self.facts.alive and self.facts.state not in ("prepared", "starting")

    @property
    def is_ready(self) -> bool:
        return self.facts.state == "ready" and self.facts.ready and not self.output.is_held

    @property
    def is_known_ready(self) -> bool:
        """Whether it is ready and the server has been told so, even if its node has gone silent since."""
        return self.is_ready and self.acknowledged is self.facts

    def file(self, path: str) -> str | None:
        return next((file.text for file in self.command.files if file.path == path), None)

    @property
    def fenced(self) -> bool:
        return self.command.spec.on_disconnect == "stop"


class Machine:
    """State that survives an agent restart: processes, their exit statuses, and the fence deadline on disk."""

    def __init__(self, world: World, name: str, changed: Callable[[Process], None]) -> None:
        self.world = world
        self.name = name
        self.boot = 1
        self.skew = 0.0
        self.processes: dict[str, Process] = {}
        self.fence_at = 0.0
        self.images = ImageCache(world)
        self.volumes = SimVolumes(self)
        self._changed = changed
        self._clock = world.scheduler

    def now(self) -> float:
        """The wall clock of this machine."""
        return self._clock.now + self.skew

    def alive(self) -> Iterator[Process]:
        """Return the running processes, excluding those that are only prepared."""
        return (process for process in self.processes.values() if process.running)

    def prepare(self, command: StartJob) -> Process:
        """Create the instance without starting its process."""
        facts = Instance(
            uid=command.job_uid,
            id=command.instance,
            key=command.instance_key,
            node=self.name,
            attempt=command.attempt,
            state="starting",
            ports=command.spec.requirements.required_host_ports,
            at=self.now(),
            job=command.job,
        )
        process = self.processes[command.instance] = Process(facts, command, self._clock.monotonic)
        process.output, process.limit = Output(self, process), command.spec.time_limit_seconds
        return process

    def fork(self, process: Process, pid: int) -> None:
        command, process.began = process.command, self._clock.monotonic
        process.facts = replace(process.facts, state="running", pid=pid, started_at=self.now(), at=self.now())
        self.volumes.write(command)
        script = command.spec.parameters
        if "unready" in script:
            self._clock.later(float(script["unready"]), lambda: self.end(process, "probeFailed", signal=15))
        else:
            self._clock.later(float(script.get("warms", READY_SECONDS)), lambda: self._ready(process))
        if command.spec.image is not None:
            always = command.spec.container is not None and command.spec.container.pull == "always"
            process.image_digest = command.image_digest or self.images.digest(command.spec.image, always=always)
        self.world.files_written(process)
        self.read_config(process)
        if process.image_digest in self.world.registry.broken or command.spec.env.get("RELEASE", "").startswith(BROKEN):
            self._clock.later(BAD_TEXT_SECONDS, lambda: self.end(process, "exited", code=1))
        if (seconds := self.world.outages.get(command.spec.entry)) is not None:
            self._clock.later(seconds, lambda: self.end(process, "exited", code=1))
        if "exits" in script:
            code = int(script.get("code", 1))
            self._clock.later(float(script["exits"]), lambda: self.end(process, "exited", code=code))
        self.watch_time_limit(process)
        if process.fenced:
            self._watch_fence(process)
        self._changed(process)
        process.output.begin()

    def fork_slot(self, process: Process, pid: int) -> None:
        process.began = self._clock.monotonic
        self.become(process, state="running", pid=pid, started_at=self.now())
        if process.fenced:
            self._watch_fence(process)

    def watch_time_limit(self, process: Process) -> None:
        """Set the deadlines of the process or its task from its current limit. A higher limit gets a new warning."""
        timer = process.timer = object()
        limit, warning, slot = process.limit, process.command.spec.warning, process.slot
        if limit is None or (slot is not None and slot.task is None):
            return
        elapsed = self._clock.monotonic - (process.began if slot is None else slot.began)

        def warn() -> None:
            if process.timer is timer and limit > process.warned_of:
                process.warned_of = limit
                self.signal(process)

        def enforce() -> None:
            if process.timer is timer and process.facts.state != "stopping":
                self._enforce_time_limit(process, max(limit, elapsed))

        if warning is not None:
            self._clock.later(max(limit - warning.seconds - elapsed, 0.0), warn)
        self._clock.later(max(limit - elapsed, 0.0), enforce)

    def _enforce_time_limit(self, process: Process, seconds: float) -> None:
        """The process takes its whole grace period to exit."""
        for laws in self.world.feature_laws if process.alive else ():
            laws.timing_out(process, seconds)
        if process.slot is not None:
            process.slot.time_out()
            return
        process.timed_out = True
        self._clock.later(process.command.spec.stop_grace_seconds, lambda: self._terminate(process, "timeLimit"))

    def warn(self, process: Process, seconds: float | None) -> float:
        """Begin a stop with the job's warning, unless `seconds` is None. Return the time that it gets to act on it."""
        if seconds is None or process.command.spec.warning is None:
            return 0.0
        self.signal(process)
        return seconds

    def signal(self, process: Process, task: int | None = None) -> None:
        slot = process.slot
        if process.running and (slot is None or (slot.task is not None and task in (None, slot.task.index))):
            process.was_signalled = True
            self.world.signalled(process)

    def read_config(self, process: Process) -> None:
        if process.file(CONFIG_FILE) == BAD_TEXT:
            self._clock.later(BAD_TEXT_SECONDS, lambda: self.end(process, "exited", code=1))

    def stop_gracefully(self, process: Process, seconds: float, cause: ExitCause) -> None:
        """Ask the process to stop; it exits after `seconds`."""
        if not process.alive:
            return
        process.stop_requested = True
        if process.facts.state == "prepared":
            self.end(process, cause)
            return
        if not process.running:
            return
        if process.facts.state != "stopping":
            for laws in self.world.feature_laws if cause == "stopped" else ():
                laws.stopping(process)
            self.become(process, state="stopping")
        self._clock.later(seconds, lambda: self._terminate(process, cause))

    def _terminate(self, process: Process, cause: ExitCause) -> None:
        """Odd-numbered attempts handle SIGTERM and exit with code 0."""
        if process.facts.attempt % 2:
            self.end(process, cause, code=0)
        else:
            self.end(process, cause, signal=15)

    def end(self, process: Process, cause: ExitCause, *, code: int | None = None, signal: int | None = None) -> None:
        if process.alive:
            if process.slot is not None:
                process.slot.ended(cause)
            if process.running:
                self.volumes.write(process.command)
            ran_seconds = self._clock.monotonic - process.began
            self.world.watcher.moves.ended.add(process.facts.id)
            status = {"code": code, "signal": signal, "cause": cause, "reason": REASONS.get(cause, "")}
            self.become(process, state="exited", ran_seconds=ran_seconds, **status)
            self.world.ended(process)

    def reboot(self, *, clean: bool = False) -> None:
        """End every process: without an exit status after a reset, or with SIGTERM in a `clean` shutdown."""
        self.boot += 1
        for process in list(self.alive()):
            if clean:
                process.stop_requested = True
                self._terminate(process, "nodeShutdown")
            else:
                self.end(process, "nodeLost")

    def become(self, process: Process, **changes: Any) -> None:
        process.facts = replace(process.facts, at=self.now(), **changes)
        self._changed(process)

    def _ready(self, process: Process) -> None:
        if process.facts.state == "running":
            self.become(process, state="ready", ready_at=self.now(), image_digest=process.image_digest)

    def _watch_fence(self, process: Process) -> None:
        """Stop the process at the fence deadline, unless a heartbeat has extended it."""
        if not process.alive or process.facts.state == "stopping":
            return
        left = self.fence_at - self._clock.monotonic
        if left > 0:
            self._clock.later(left, lambda: self._watch_fence(process))
            return
        self.world.counts["fenced"] += 1
        self.stop_gracefully(process, self.world.random.uniform(0, FENCE_GRACE_SECONDS), "fenced")
        process.stop_requested = False
