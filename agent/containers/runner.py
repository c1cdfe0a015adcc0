"""The process that stands for a container below its shim.

It reads its order as JSON from standard input, creates the container, passes its output on, and exits as the container
does. The container has the name of the instance, so that a repeated start finds it. With the argument `clear` the
process only removes the container, however long that takes. With `exec FILE NAME COMMAND...` it runs a command in it,
and passes standard input on to that.

Uses only the standard library, as everything that the shim imports: each container has a process of its own.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from rmctl.agent.containers.engine import Engine, EngineError, TimedOut, Unreachable
from rmctl.agent.containers.output import Relay
from rmctl.agent.containers.volumes import hand_over_volumes
from rmctl.agent.shim.files import read_json, replace_json
from rmctl.agent.shim.processes import boottime, marker, members
from rmctl.resources.records.exits import ENGINE_RESTARTED, ExitCause

AWAY_SECONDS = 60.0
LOG_BYTES = 10 * 1024 * 1024
"""The limit for the engine's own copy of the output."""
PAUSE_SECONDS = 0.5
FAILED = 125
"""The exit code if the container cannot be run, as that of `docker run`."""
KILLED = 128 + signal.SIGKILL
NOT_STARTED = ("created", "configured", "initialized")
"""The states of a container before its start, in Docker and in Podman."""
MIB = 1024 * 1024
EXEC_ID = "RM_EXEC"
"""The variable that marks the processes of one `exec` command. It is passed into the container."""


def main(words: list[str]) -> int:
    if words[:1] == ["exec"]:
        return execute(Path(words[1]), words[2], words[3:], sys.stdin.buffer.read())
    order = json.loads(sys.stdin.buffer.read())
    if words == ["clear"]:
        clear(Path(order["socket"]), order["name"])
        return 0
    runner = Runner(order)
    signal.signal(signal.SIGTERM, lambda *_: threading.Thread(target=runner.stop, daemon=True).start())
    try:
        return runner.run()
    except EngineError as error:
        runner.explain("exited", str(error))
        print(f"rmctl: {error}", file=sys.stderr, flush=True)
        return FAILED


class Runner:
    """One container, as its order describes it.

    `grace` is how many seconds it has to stop. `started` is a file to write once it runs, and `reason` one for the
    cause of its end if the exit code does not tell it. `volumes` has the labels of each volume to create.

    The engine may be away while it restarts, and for longer if processes of the container are seen to run.
    """

    def __init__(self, order: Mapping[str, Any]) -> None:
        self._socket = Path(order["socket"])
        self._name: str = order["name"]
        self._grace: float = order["grace"]
        self._started = Path(order["started"])
        self._reason = Path(order["reason"])
        self._volumes: Mapping[str, Mapping[str, str]] = order["volumes"]
        self._settings: Mapping[str, Any] = order["container"]
        self._stopping = threading.Event()
        self._was_away = False
        self._relay = Relay(partial(_write, 1))

    def run(self) -> int:
        """Run the container to its end, and return its exit code. Raises EngineError.

        The shim removes it afterwards, with `clear`: that can be slow, and a living runner means a living container.
        """
        give_up_at = None
        while True:
            try:
                with Engine(self._socket) as engine, Engine(self._socket) as attached:
                    fresh = None if self._started.exists() else self._start(engine, attached)
                    stream, written = self._rejoin(engine, attached) if fresh is None else (fresh, b"")
                    give_up_at = None
                    if engine.is_podman():  # it closes idle connections; with Docker, a lost one reveals a restart
                        engine.close()
                    self._relay.follow(stream, written)
                    state = self._state(engine)
                    if fresh is not None and _runs(state):  # the engine may note the end after that of the output
                        time.sleep(PAUSE_SECONDS)
                        state = self._state(engine)
                    if not _runs(state):
                        self.explain(*self._cause(engine, state))
                        return int(state.get("ExitCode", FAILED))
            except Unreachable as error:
                self._was_away |= not isinstance(error, TimedOut)  # a slow engine has not restarted
                if give_up_at is None or members(marker(self._name)):
                    give_up_at = time.monotonic() + AWAY_SECONDS
                if time.monotonic() > give_up_at:
                    if not self._started.exists():
                        raise
                    self.explain("engineRestarted", ENGINE_RESTARTED)
                    return FAILED
            time.sleep(PAUSE_SECONDS)

    def stop(self) -> None:
        """Stop the container, once the engine answers."""
        self._stopping.set()
        while True:
            try:
                with Engine(self._socket) as engine:
                    return engine.stop_container(self._name, self._grace)
            except Unreachable:
                time.sleep(PAUSE_SECONDS)
            except EngineError:
                return None  # it has ended, or does not exist yet

    def explain(self, cause: ExitCause, reason: str) -> None:
        if reason:
            with suppress(OSError):  # a full disk must not change the exit code
                replace_json(self._reason, {"cause": cause, "reason": reason})

    def _start(self, engine: Engine, attached: Engine) -> Iterator[bytes] | None:
        """Start the container, and return its output. None if an earlier try has started it: it must not run twice."""
        state, stream = engine.find_container(self._name), None
        if state is None:
            if self._stopping.is_set():
                raise EngineError("stopped before its container was created")
            for volume, labels in self._volumes.items():
                engine.create_volume(volume, labels)
            engine.create_container(self._name, self._settings)
        if state is None or state.get("Status") in NOT_STARTED:
            self._prepare_volumes(engine)
            stream = attached.attach(self._name)
            engine.start_container(self._name)
        if self._stopping.is_set():  # the stop may have come before the container ran
            threading.Thread(target=self.stop, daemon=True).start()
        replace_json(self._started, {"started": boottime(), "socket": str(self._socket)})
        return stream

    def _prepare_volumes(self, engine: Engine) -> None:
        """Podman gives a new volume to the container's user; Docker leaves it to root unless the image has its path."""
        if not self._volumes or engine.is_podman():
            return
        binds = (bind.split(":") for bind in self._settings["HostConfig"]["Binds"])
        try:
            hand_over_volumes(engine, self._name, [path for source, path, *_ in binds if source in self._volumes])
        except Unreachable:
            raise
        except EngineError as error:  # the job may not need to write there
            print(f"rmctl: cannot make the container's user the owner of its volumes: {error}", file=sys.stderr)

    def _rejoin(self, engine: Engine, attached: Engine) -> tuple[Iterator[bytes], bytes]:
        """Pass on the output that was missed. Returns the further output, and the part that it may repeat.

        The log is read before and after attaching, so that this part is short and nothing lies between the two.
        """
        read_log = partial(engine.read_log, self._name)
        stream: Iterator[bytes] = iter(())
        if _runs(self._state(engine)):
            self._relay.catch_up(read_log)
            with suppress(EngineError):  # Podman refuses once the container stops
                further = attached.attach(self._name)
                stream = further if _runs(self._state(engine)) else stream
        return stream, self._relay.catch_up(read_log)

    def _state(self, engine: Engine) -> Mapping[str, Any]:
        state = engine.find_container(self._name)
        if state is None:
            raise EngineError(f"container {self._name} was removed")
        return state

    def _cause(self, engine: Engine, state: Mapping[str, Any]) -> tuple[ExitCause, str]:
        """Why the container has ended, and the reason in words if it did not end by itself."""
        limit = self._settings["HostConfig"]["Memory"] // MIB
        if state.get("OOMKilled") and state.get("ExitCode") != 0:  # also set if the main process has survived
            return "outOfMemory", f"out of memory ({limit} MiB)" if limit else "out of memory"
        if limit and state.get("ExitCode") == KILLED and engine.is_podman():  # it does not always notice the cause
            return "outOfMemory", f"killed, probably out of memory ({limit} MiB)"
        if self._was_away and not engine.keeps_containers():
            return "engineRestarted", ENGINE_RESTARTED
        return "exited", ""


def _runs(state: Mapping[str, Any]) -> bool:
    """Podman does not count a container as running during its stop grace."""
    return bool(state.get("Running")) or state.get("Status") == "stopping"


def clear(socket: Path, name: str) -> None:
    """Remove a container, and return only once the engine has confirmed that: until then it may run."""
    while True:
        with suppress(EngineError), Engine(socket) as engine:
            engine.remove_container(name)
            return
        time.sleep(PAUSE_SECONDS)


def execute(started: Path, name: str, command: list[str], given: bytes) -> int:
    """Run a command in a container with this standard input, and return its exit code.

    `started` is the file that was written when the container began to run.
    """
    facts = read_json(started)
    if facts is None:
        print("rmctl: the container does not run yet", file=sys.stderr, flush=True)
        return FAILED
    try:
        with Engine(Path(facts["socket"])) as engine:
            env = [f"{EXEC_ID}={os.environ[EXEC_ID]}"] if EXEC_ID in os.environ else []
            running = engine.execute(name, command, given, env)
            while True:
                _write(*next(running))
    except StopIteration as ended:
        return int(ended.value)
    except EngineError as error:
        print(f"rmctl: {error}", file=sys.stderr, flush=True)
        return FAILED


def _write(stream: int, data: bytes) -> None:
    while data:
        data = data[os.write(stream, data) :]
