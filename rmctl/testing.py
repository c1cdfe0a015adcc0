"""Tests definitions with the real store, queue and passes, and a clock that only the test advances."""

from __future__ import annotations

import queue as queues
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import Any, Self

from rmctl.controllers.definitions.files.loading import load
from rmctl.controllers.definitions.ipc.channel import ConnectionClosed
from rmctl.controllers.definitions.runner.execution import reconcile, resolve
from rmctl.controllers.definitions.sdk.context import Cancellation
from rmctl.controllers.definitions.sdk.effects import EndPass
from rmctl.controllers.definitions.sdk.models import Definition
from rmctl.controllers.definitions.server.definitions import Source
from rmctl.controllers.definitions.server.passes import DefinitionPasses
from rmctl.controllers.registry import WATCHES
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources import registry
from rmctl.resources.canonical_json import Document
from rmctl.resources.conditions import Condition, find
from rmctl.resources.kinds.custom import status_of
from rmctl.resources.names import Ref
from rmctl.resources.records.effect import EffectRecord
from rmctl.resources.records.workflow_run import Completion, RunRecord
from rmctl.resources.validation import FieldError, Invalid
from rmctl.resources.wire import to_wire
from rmctl.store import effects, events, queue, resources, workflow_runs
from rmctl.store.db.transaction import Tx
from rmctl.store.store import Store

START = 1_800_000_000.0
MOST_PASSES = 1000
__all__ = ["Clock", "Invalid", "Seen", "Trial"]
PROCESS_ENDED: Document = {"next": "over", "after": 0.0, "reason": "the process has ended", "unready": ""}


class Clock(Threads):
    """Unix seconds that stand still until the test advances them."""

    def __init__(self, time: float = START) -> None:
        super().__init__()
        self.time = time

    def now(self) -> float:
        return self.time

    def monotonic(self) -> float:
        return self.time

    def advance(self, seconds: float) -> None:
        self.time += seconds


@dataclass(frozen=True)
class Seen:
    """A resource as the API returns it."""

    document: Document
    conditions: tuple[Condition, ...]

    @property
    def status(self) -> Document:
        """As JSON, in camelCase and without null values."""
        found: Document = self.document["status"]
        return found

    @property
    def finalizers(self) -> tuple[str, ...]:
        return tuple(self.document["metadata"].get("finalizers", ()))

    @property
    def generation(self) -> int:
        return int(self.document["metadata"]["generation"])

    def condition(self, type_: str) -> str:
        """Status and reason as `True/Reason`; empty if the resource has no such condition."""
        found = find(self.conditions, type_)
        return f"{found.status}/{found.reason}" if found else ""

    @property
    def ready(self) -> bool:
        found = find(self.conditions, "Ready")
        return found is not None and found.status == "True" and found.observed_generation == self.generation


class Trial:
    """Runs one definition on a store in memory. Use it as a context manager, or call `close`."""

    def __init__(self, definition: Definition | Path | str, *, project: str = "default") -> None:
        """`definition` may be the path of its file."""
        self.definition = definition if isinstance(definition, Definition) else load(Path(definition))
        self.clock = Clock()
        self._project = project
        self._store = Store.in_memory(self.clock, WATCHES)
        self._runners = ThreadRunners(self.definition, self.clock)
        self._passes = DefinitionPasses(self._store, self.clock, self._runners, self._runners)
        registry.define(registry.stored_name(self.definition.name))

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        self._store.close()

    def apply(self, key: str, spec: Document) -> None:
        """As `rmctl apply`, but without a pass. Raises Invalid for a spec that the definition refuses."""
        (proposal,) = resolve(self.definition, [spec])["proposals"]
        if "errors" in proposal:
            raise Invalid([FieldError(**error) for error in proposal["errors"]])
        ref = self._ref(key)

        def write(tx: Tx) -> None:
            live = resources.find(tx, ref)
            if live is None:
                resources.create(tx, ref, spec, status=status_of(proposal["status"]))
            else:
                resources.replace(tx, live, document=spec)

        self._store.write(write)

    def delete(self, key: str) -> None:
        """As `rmctl delete`, but without a pass."""
        self._store.write(lambda tx: resources.request_deletion(tx, resources.get(tx, self._ref(key))))

    def wake(self, key: str) -> None:
        """Make a resource due, as a change would."""
        self._store.write(lambda tx: queue.enqueue(tx, self._ref(key)))

    def run(self, passes: int = MOST_PASSES) -> int:
        """Run passes until nothing is due, at most so many, and return their number."""
        for number in range(passes):
            claims = self._store.write(lambda tx: self._passes.take(tx, 1))
            if not claims:
                return number
            self._passes.run(claims[0])
        return passes

    def run_for(self, seconds: float) -> int:
        """As `run`, and advance the clock to each time at which a resource is due, for so many seconds."""
        until, ran = self.clock.time + seconds, self.run()
        while ran < MOST_PASSES and (due := self._next_due()) is not None and due <= until:
            self.clock.time = max(due, self.clock.time)
            ran += self.run()
        self.clock.time = until
        return ran

    def get(self, key: str) -> Seen | None:
        """The resource, or None if it does not exist."""
        with self._store.read() as tx:
            found = resources.find(tx, self._ref(key))
        return None if found is None else Seen(to_wire(found), found.status.conditions)

    def effects(self, key: str) -> tuple[EffectRecord, ...]:
        """The recorded effects of a resource, oldest first."""
        with self._store.read() as tx:
            return effects.list_of(tx, resources.get(tx, self._ref(key)).uid)

    def events(self, key: str) -> tuple[str, ...]:
        """The events of a resource as `Type: message`, newest first."""
        with self._store.read() as tx:
            return tuple(f"{one.type}: {one.message}" for one in events.list_for(tx, self._ref(key)))

    def runs(self, key: str) -> tuple[RunRecord, ...]:
        """The child runs of a resource, oldest first. Workflows are not executed: call `finish` or `fail` instead."""
        with self._store.read() as tx:
            return workflow_runs.list_of(tx, resources.get(tx, self._ref(key)).uid)

    def finish(self, key: str, request: str, result: Any = None) -> None:
        """Let the newest run with this request key succeed."""
        self._end(key, request, "succeeded", result=result)

    def fail(self, key: str, request: str, error: str) -> None:
        """Let the newest run with this request key fail."""
        self._end(key, request, "failed", error=error)

    def interrupt(self, key: str, request: str) -> None:
        """Let the newest run with this request key lose its process; the next pass starts another attempt."""
        self._end(key, request, "interrupted", error="interrupted")

    def _end(self, key: str, request: str, state: Any, *, result: Any = None, error: str | None = None) -> None:
        runs = {one.key: one for one in self.runs(key)}
        if request not in runs:
            raise ValueError(f"{key} has no run with the key {request}; its keys: {', '.join(runs) or 'none'}")
        run = runs[request]
        said = Completion(run.uid, run.key, run.run_id, run.attempt, state, result, error)
        refused = self._store.write(lambda tx: workflow_runs.complete(tx, said))
        if refused:
            raise ValueError(f"{request}: {refused}")

    @contextmanager
    def crash_after(self, effect: str) -> Iterator[None]:
        """Let the process die after it applied the effect with this key, before the result is recorded.

        Raises AssertionError if the effect was not applied inside the `with`.
        """
        self._runners.fatal, self._runners.died = effect, False
        try:
            yield
        finally:
            self._runners.fatal = ""
        if not self._runners.died:
            raise AssertionError(f"no effect with the key {effect} was applied, so that no process died")

    def _ref(self, key: str) -> Ref:
        return Ref(registry.stored_name(self.definition.name), key, self._project)

    def _next_due(self) -> float | None:
        with self._store.read() as tx:
            return queue.next_due(tx, queue.DEFINED)


class ThreadRunners:
    """Replaces files and runner processes: the definition runs in a thread of the test process."""

    def __init__(self, definition: Definition, clock: Threads) -> None:
        self._definition = definition
        self._clock = clock
        self.fatal = ""
        self.died = False

    def find(self, ref: Ref) -> Source:
        return Source(Path(f"{ref.kind}.resource_manager.py"), "in this process")

    def take(self, _path: Path, _digest: str, _project: str) -> _ThreadRunner:
        return _ThreadRunner(self._definition, self._clock, self.fatal, self._record_death)

    def _record_death(self) -> None:
        self.died = True

    def give_back(self, runner: Any, _said: Document) -> None:
        runner.end()

    def retire(self, runner: Any, *, now: bool = False) -> None:  # noqa: ARG002  there is no process to hurry
        runner.end()

    def close(self) -> None:
        return None


class _ThreadRunner:
    """Replaces a runner process and the connection to it."""

    pid = 0

    def __init__(self, definition: Definition, clock: Threads, fatal: str, on_death: Callable[[], None]) -> None:
        self.deadline = definition.deadline
        self.channel = self
        self._definition = definition
        self._clock = clock
        self._fatal = fatal
        self._on_death = on_death
        self._messages: queues.Queue[Document] = queues.Queue()
        self._answers: queues.Queue[Document] = queues.Queue()
        self._asking = threading.Lock()
        self._ended = False
        self._thread: threading.Thread | None = None

    def send(self, message: Document) -> None:
        if message.get("do") != "reconcile":
            self._answers.put(message)
            return
        self._thread = threading.Thread(target=self._run, args=(message,), daemon=True)
        self._thread.start()

    def receive(self, _timeout: float | None = None) -> Document | None:
        said = self._messages.get()
        if self._fatal and (said.get("ask") or {}).get("effect") == "answered" and said["ask"]["key"] == self._fatal:
            self._on_death()
            raise ConnectionClosed("killed by the test")
        return said

    def exit_description(self) -> str:
        return "the runner was killed by signal 9"

    def whereabouts(self) -> str:
        return ""

    def end(self) -> None:
        self._ended = True
        self._answers.put(PROCESS_ENDED)
        if self._thread is not None:
            self._thread.join()

    def _run(self, message: Document) -> None:
        said = reconcile(self._definition, message, self._ask, self._clock, Cancellation())
        with self._asking:
            self._ended = True
        self._messages.put(said)

    def _ask(self, message: Document) -> Document:
        """Send one request at a time, though a definition may have many tasks, and none after its pass has ended."""
        with self._asking:
            if self._ended:
                raise EndPass(0.0, "the pass is over")
            self._messages.put({"ask": message})
            return self._answers.get()
