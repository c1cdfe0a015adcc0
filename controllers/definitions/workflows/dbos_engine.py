"""The server side of the DBOS workflow engine, which starts and supervises the DBOS worker process."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from dataclasses import asdict
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from queue import SimpleQueue

import structlog

from rmctl.controllers.definitions.files.loading import InvalidDefinition
from rmctl.controllers.definitions.ipc.channel import ConnectionClosed, MalformedMessage, SendTimeout
from rmctl.controllers.definitions.ipc.leftovers import reap
from rmctl.controllers.definitions.ipc.runner_process import RunnerLimits, RunnerProcess
from rmctl.controllers.definitions.workflows.store_engine import LogOutput, RunProcessDied, handle_step_request
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.resources.canonical_json import Document
from rmctl.resources.extras import install_hint
from rmctl.resources.records.workflow_run import RunRecord
from rmctl.store import workflow_runs, workflow_steps
from rmctl.store.db.transaction import Tx
from rmctl.store.environment import Environment
from rmctl.store.store import Store
from rmctl.store.workflow_steps import Superseded

log = structlog.get_logger("rmctl.workflow")
MODULE = "rmctl.controllers.definitions.workflows.dbos_worker"
RUNNER_DIRECTORY = "workflow-runners"
LOAD_SECONDS = 60.0
GRACE_SECONDS = 10.0
PING_SECONDS = 5.0
MAX_MISSED_PINGS = 12
"""A worker that misses this many consecutive pings is killed and replaced."""
NOT_INSTALLED = f"the dbos engine is not installed on the server; {install_hint('workflows')}"
LOST_STEPS_CHECKPOINT = "go on without the steps that workflows.db has lost"
Messages = SimpleQueue[Document | None]


class WorkerHandle:
    """A worker process, with one message queue per run. None in a queue means that the process has exited."""

    def __init__(self, store: Store, file: Path, limits: RunnerLimits, pid_directory: Path) -> None:
        """Start the worker. Raises InvalidDefinition if the process fails to start."""
        if find_spec("dbos") is None:
            raise InvalidDefinition(NOT_INSTALLED)
        self._store = store
        self._queues: dict[str, Messages] = {}
        self._lock = threading.Lock()
        self._queues_closed = False
        self._ended = threading.Event()
        self._outbox: SimpleQueue[Document] = SimpleQueue()
        self._missed_pings = 0
        runners = pid_directory.with_name(RUNNER_DIRECTORY)
        reap(runners)
        worker_limits = RunnerLimits(
            0, max(limits.load_seconds, LOAD_SECONDS), GRACE_SECONDS, limits.pass_on, limits.server
        )
        self.process = RunnerProcess(file, "-", worker_limits, pid_directory, module=MODULE)
        self._send({"do": "setup", **asdict(limits), "pass_on": list(limits.pass_on), "notes": str(runners)})
        response = self.process.load()
        if "loaded" not in response:
            self.process.stop(now=True)
            raise InvalidDefinition(str(response.get("unusable")))
        for loop in (self._read, self._write, self._watch):
            name = f"workflow-worker-{self.process.pid}{loop.__name__}"
            threading.Thread(target=loop, name=name, daemon=True).start()

    @property
    def alive(self) -> bool:
        try:
            return not self._queues_closed and self.process.alive
        except ChildProcessError:  # another thread has just reaped it
            return False

    def open_queue(self, run_id: str) -> Messages:
        with self._lock:
            messages = self._queues[run_id] = Messages()
            if self._queues_closed:
                messages.put(None)
        return messages

    def post(self, message: Document) -> None:
        """Queue a message for the writer thread, so that a hung worker cannot block the caller."""
        self._outbox.put(message)

    def _write(self) -> None:
        while not self._ended.is_set():
            self._send(self._outbox.get())

    def _send(self, message: Document) -> None:
        try:
            self.process.channel.send(message)
        except SendTimeout:
            self.process.signal(signal.SIGKILL)
        except ConnectionClosed:
            return

    def _watch(self) -> None:
        while not self._ended.wait(PING_SECONDS):
            if self._missed_pings >= MAX_MISSED_PINGS:
                log.error("killed the unresponsive workflow worker", pid=self.process.pid)
                self.process.signal(signal.SIGKILL)
                return
            self._missed_pings += 1
            self.post({"do": "ping"})

    def _read(self) -> None:
        try:
            while (message := self.process.channel.receive()) is not None:
                self._dispatch(message)
        except (ConnectionClosed, OSError):
            self.process.stop(now=True)
        except Exception:  # without a reader, its runs would wait forever; the next worker resumes them
            log.exception("cannot serve the workflow worker", pid=self.process.pid)
            self.process.stop(now=True)
        self._ended.set()
        self.post({"do": "ping"})  # unblocks the writer thread so that it exits
        with self._lock:
            self._queues_closed = True
            queues = tuple(self._queues.values())
        for messages in queues:
            messages.put(None)

    def _dispatch(self, frame: Document) -> None:
        if "pong" in frame:
            self._missed_pings = 0
            return
        if "known" in frame:
            with self._store.read() as tx:
                deleted = workflow_runs.unknown_ids(tx, frame["known"])
            self.post({"do": "drop", "ids": list(deleted)})
            return
        with self._lock:
            messages = self._queues.get(str(frame.get("run")))
        if messages is not None:
            messages.put(frame)


class DbosEngine:
    """Starts the worker on the first run, and restarts it if it dies."""

    name = "dbos"

    def __init__(
        self,
        store: Store,
        environment: Environment,
        file: Path,
        limits: RunnerLimits,
        pid_directory: Path,
        log_output: LogOutput,
    ) -> None:
        self._log_output = log_output
        self._store = store
        self._writer = RetryingWriter(store, environment)
        self._file = file
        self._limits = limits
        self._pid_directory = pid_directory
        self._worker: WorkerHandle | None = None
        self._start_lock = threading.Lock()
        self._stopping = threading.Event()

    def ready(self, report: Callable[[str], None]) -> bool:
        seconds = 1.0
        with self._start_lock:
            while not self._stopping.is_set():
                if self._worker is not None and self._worker.alive:
                    return True
                try:
                    self._worker = WorkerHandle(self._store, self._file, self._limits, self._pid_directory)
                    if self._stopping.is_set():
                        self._worker.process.stop()
                except InvalidDefinition as error:
                    log.error("the workflow worker failed to start", error=str(error))
                    report(f"the workflow worker failed to start: {error}")
                    self._stopping.wait(seconds)
                    seconds = min(seconds * 2, 30.0)
        return False

    def execute(self, run: RunRecord, path: Path) -> Document:
        worker = self._worker
        assert worker is not None
        messages = worker.open_queue(run.run_id)
        worker.post(self._message(run, path))
        superseded, failure = False, None
        while (frame := messages.get()) is not None and "over" not in frame:
            if "output" in frame:
                self._log_output(run, frame["output"])
                continue
            try:
                reply = self._writer.write(partial(_record, run=run, frame=frame))
            except Superseded:
                superseded = True
                worker.post({"do": "cancel", "run": run.run_id})
                continue
            except MalformedMessage as error:
                failure = {"failed": f"the workflow sent {error}"}
                worker.post({"do": "cancel", "run": run.run_id})
                continue
            if "ask" in frame:
                worker.post({"do": "answer", "run": run.run_id, "answer": reply})
        if frame is None:
            raise RunProcessDied(worker.process.exit_description())
        if superseded:
            raise Superseded(run.run_id)
        return failure or self._read_outcome(run, frame["over"])

    def interrupt(self, run_id: str) -> None:
        if self._worker is not None:
            self._worker.post({"do": "cancel", "run": run_id})

    def stop(self) -> None:
        self._stopping.set()
        self._writer.stop()
        if self._worker is not None:
            self._worker.process.stop()

    def _message(self, run: RunRecord, path: Path) -> Document:
        with self._store.read() as tx:
            ids, forked = workflow_runs.lineage(tx, run)
            fork_source_ids = () if forked is None else workflow_runs.lineage(tx, forked)[0]
        return {
            "do": "run",
            "ids": list(ids),
            "behind": list(fork_source_ids),
            "workflow": run.workflow,
            "input": run.input,
            "path": str(path),
            "fresh": self._writer.write(partial(_can_start_fresh, run=run)),
        }

    def _read_outcome(self, run: RunRecord, outcome: Document) -> Document:
        match outcome:
            case {"unusable": str() as reason}:
                raise InvalidDefinition(reason)
            case {"left": str() as description}:
                raise RunProcessDied(description)
            case {"cancelled": _}:
                raise Superseded(run.run_id)
            case {"lost": _}:
                return {"waits": LOST_STEPS_CHECKPOINT}
            case _:
                return outcome


def _record(tx: Tx, *, run: RunRecord, frame: Document) -> Document | None:
    if "ask" in frame:
        return handle_step_request(tx, run=run, message=frame["ask"])
    update = frame["note"]
    workflow_steps.record_state(tx, run, str(update["name"]), update["state"], update["error"], update["result"])
    return None


def _can_start_fresh(tx: Tx, *, run: RunRecord) -> bool:
    """Return True if a run unknown to DBOS can start: it has no completed steps, or an operator has approved it."""
    steps = workflow_steps.list_of(tx, run.run_id)
    if any(step.name == LOST_STEPS_CHECKPOINT and step.state == "done" for step in steps):
        workflow_steps.forget(tx, run, LOST_STEPS_CHECKPOINT)
        return True
    return all(step.manual or step.state == "started" for step in steps)
