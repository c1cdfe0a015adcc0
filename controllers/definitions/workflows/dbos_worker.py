"""The DBOS engine's worker process, which maps each run to a DBOS workflow and each step to a DBOS step.

As with the store engine, workflow files execute in runner processes. A run that is waiting, or whose runner died, is
cancelled in DBOS, which retains its steps. It resumes only when the server requests it.
"""

from __future__ import annotations

import os
import queue
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from dbos import DBOS, DBOSClient, DBOSPortableJSONSerializer, SetWorkflowID
from dbos import error as dbos_errors

from rmctl.controllers.definitions.files.loading import InvalidDefinition, source
from rmctl.controllers.definitions.ipc.channel import ConnectionClosed, MalformedMessage, MessageChannel
from rmctl.controllers.definitions.ipc.child import connect_to_parent
from rmctl.controllers.definitions.ipc.runner_process import RunnerLimits, RunnerProcess
from rmctl.controllers.definitions.runner_pool import RunnerPool
from rmctl.controllers.definitions.workflows.store_engine import run_workflow
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.canonical_json import Document, fingerprint, without
from rmctl.resources.records.workflow_run import NESTED, is_nested
from rmctl.store.db.engine import database_url, open_workflow_file

NAME = "rmctl"
VERSION = "1"
"""The storage format version. DBOS defaults to a source hash, which would hide the runs of other releases."""
QUEUE = "runs"
POLL_SECONDS = 0.2
GRACE_SECONDS = 4.0
SWEEP_BATCH_SIZE = 500
ACTIVE_STATUSES = ["PENDING", "ENQUEUED"]
IO_ERROR_EXIT_CODE = 74
Record = Callable[[str, Document], Document]
"""Records a step's result under its name, or returns the previously recorded result."""
FORK_MARKER_PREFIX = "rmctl.forked-from:"
"""The prefix of the marker step that separates a fork's copied steps from its new ones."""


class Worker:
    """Executes runs for the server. The process exits as soon as the server closes the connection."""

    def __init__(self, channel: MessageChannel, path: Path) -> None:
        self._channel = channel
        self._path = path
        self._send_lock = threading.Lock()
        self._inbox: queue.SimpleQueue[Document] = queue.SimpleQueue()
        self._runs: dict[str, Execution] = {}
        self._environment = Threads()
        self._ended = threading.Event()
        self._external_executor = ThreadPoolExecutor(1)
        """Makes DBOS calls outside any workflow context, so that they are not recorded as steps."""

    def run(self) -> None:
        signal.signal(signal.SIGTERM, lambda *_: self._inbox.put({"do": "stop"}))
        threading.Thread(target=self._channel.listen, args=(self._inbox.put,), daemon=True).start()
        self._pool = _pool(self._inbox.get())
        engine = open_workflow_file(self._path)
        self._launch(engine)
        self._send({"loaded": NAME, "deadline": 0.0})
        self._sweep()
        while (message := self._inbox.get())["do"] != "stop":
            self._handle(message)
        self._shut_down()
        DBOS.destroy()
        engine.dispose()

    def _launch(self, engine: Any) -> None:
        url = database_url(self._path).render_as_string(hide_password=False)
        with engine.connect():
            pass  # creates the file with write-ahead logging before DBOS opens it
        DBOS.migrate(url)
        client = DBOSClient(system_database_engine=engine, serializer=DBOSPortableJSONSerializer())
        unfinished = client.list_workflows(status=ACTIVE_STATUSES, load_input=False, load_output=False)
        client.cancel_workflows([workflow.workflow_id for workflow in unfinished])
        client.destroy()
        DBOS(
            config={
                "name": NAME,
                "application_version": VERSION,
                "executor_id": f"{NAME}-{self._environment.uuid()}",
                "system_database_url": url,
                "system_database_engine": engine,
                "serializer": DBOSPortableJSONSerializer(),
                "log_level": "WARNING",
            }
        )

        @DBOS.workflow(name=NAME)
        def carry(workflow_input: Document) -> Document:  # noqa: ARG001  stored by DBOS for `_begin` to compare
            dbos_id = str(DBOS.workflow_id)
            return self._execute(next(run for run in tuple(self._runs.values()) if run.dbos_id == dbos_id))

        self._workflow = carry
        DBOS.launch()
        DBOS.register_queue(QUEUE, polling_interval_sec=POLL_SECONDS)

    def _execute(self, run: Execution) -> Document:
        run.started = True
        try:
            outcome = run.execute(self._list_steps(run.dbos_id), _record, self._pool)
            final = "result" in outcome or "failed" in outcome
            if not final:
                self._call_outside(DBOS.cancel_workflow, run.dbos_id)
        except Exception as error:  # noqa: BLE001  the database is not writable; a new process will retry
            print(f"{type(error).__name__}: {error}", flush=True)
            os._exit(IO_ERROR_EXIT_CODE)
        except BaseException:  # the run was cancelled externally in DBOS
            self._finish(run, {"left": "cancelled in DBOS"})
            raise
        self._finish(run, outcome)
        if not final:
            raise dbos_errors.DBOSWorkflowCancelledError("suspended")
        return outcome

    def _finish(self, run: Execution, outcome: Document) -> None:
        self._runs.pop(run.id, None)
        self._ended.set()
        run.report(outcome)

    def _list_steps(self, run_id: str) -> list[str]:
        steps = self._call_outside(DBOS.list_workflow_steps, run_id, load_output=False)
        return [step["function_name"] for step in sorted(steps, key=lambda step: int(step["function_id"]))]

    def _call_outside(self, call: Any, *args: Any, **kwargs: Any) -> Any:
        return self._external_executor.submit(call, *args, **kwargs).result()

    def _handle(self, message: Document) -> None:
        match message:
            case {"do": "run"}:
                self._begin(Execution(message, self._send, self._environment.monotonic))
            case {"do": "answer", "run": str() as run_id, "answer": response}:
                if run_id in self._runs:
                    self._runs[run_id].receive_response(response)
            case {"do": "cancel", "run": str() as run_id}:
                if run_id in self._runs:
                    self._runs[run_id].interrupt()
            case {"do": "ping"}:
                self._send({"pong": True})
            case {"do": "drop", "ids": [*ids]}:
                DBOS.delete_workflows(list(map(str, ids)))

    def _begin(self, run: Execution) -> None:
        """Start or resume a run. DBOS does not check that the input matches the stored input, so this method does."""
        stored = _find_first(run.ids)
        same_input = stored is not None and _fingerprint(stored.input) == run.fingerprint
        same_id = stored is not None and stored.workflow_id == run.id
        if same_id and not same_input:
            run.report({"interrupted": "DBOS has a different input stored for this run ID"})
        elif same_id and stored.status == "ERROR":
            run.report({"interrupted": f"DBOS recorded an error: {stored.error}"})
        elif same_input and stored.status == "SUCCESS":
            run.report(stored.output or {})
        elif same_input and stored.status != "ERROR":
            self._resume(run, stored.workflow_id)
        elif same_input:
            run.fork_source_ids = [stored.workflow_id]
            self._start(run, stored.workflow_id)
        else:
            fork_source = _find_first(run.fork_source_ids)
            if fork_source is not None and _fingerprint(fork_source.input) == run.fingerprint:
                self._start(run, fork_source.workflow_id)
            elif run.fresh:
                run.fork_source_ids = []
                self._start(run, None)
            else:
                run.report({"lost": True})

    def _resume(self, run: Execution, dbos_id: str) -> None:
        run.dbos_id = dbos_id
        self._runs[run.id] = run
        DBOS.resume_workflow(dbos_id, queue_name=QUEUE)

    def _start(self, run: Execution, fork_source_id: str | None) -> None:
        self._runs[run.id] = run
        with SetWorkflowID(run.id):
            if fork_source_id is None:
                DBOS.start_workflow(self._workflow, run.workflow_input)
            else:
                step = len(DBOS.list_workflow_steps(fork_source_id, load_output=False)) + 1
                DBOS.fork_workflow(fork_source_id, step, application_version=VERSION, queue_name=QUEUE)

    def _sweep(self) -> None:
        """Send all stored run IDs to the server, which replies with the IDs to delete."""
        ids = [workflow.workflow_id for workflow in DBOS.list_workflows(load_input=False, load_output=False)]
        for start in range(0, len(ids), SWEEP_BATCH_SIZE):
            self._send({"known": ids[start : start + SWEEP_BATCH_SIZE]})

    def _shut_down(self) -> None:
        """Interrupt all runs before shutting down DBOS, which might otherwise record them as failed."""
        self._pool.close()
        clock = self._environment.monotonic
        for now in (False, True):
            active = [run for run in tuple(self._runs.values()) if run.started]
            for run in active:
                run.interrupt(now=now)
            deadline = clock() + GRACE_SECONDS
            while any(run.id in self._runs for run in active) and (remaining := deadline - clock()) > 0:
                self._ended.wait(remaining)
                self._ended.clear()

    def _send(self, message: Document) -> None:
        with self._send_lock:
            self._channel.send(message)


def _record(name: str, result: Document) -> Document:
    recorded: Document = DBOS.run_step({"name": name}, lambda: result)
    return recorded


def _find_first(ids: Sequence[str]) -> Any:
    """Return the stored workflow for the first of these IDs that DBOS knows, or None."""
    return next((status for run_id in ids if (status := DBOS.get_workflow_status(run_id)) is not None), None)


def _fingerprint(stored_input: Any) -> str:
    args = (stored_input or {}).get("args") or [None]
    return fingerprint(args[0])


def _pool(setup: Document) -> RunnerPool:
    limits = RunnerLimits(
        memory_bytes=int(setup["memory_bytes"]),
        load_seconds=float(setup["load_seconds"]),
        grace_seconds=float(setup["grace_seconds"]),
        pass_on=tuple(setup["pass_on"]),
        server=setup["server"],
    )
    return RunnerPool(limits, Path(setup["notes"]), Threads().monotonic)


def main(argv: list[str]) -> None:
    connection, (_digest, path) = connect_to_parent(argv)
    Worker(MessageChannel(connection), Path(path)).run()


class Execution:
    """A single execution of a run, as requested by the server."""

    def __init__(self, message: Document, send: Callable[[Document], None], clock: Callable[[], float]) -> None:
        self.ids: list[str] = message["ids"]
        self.id = self.ids[0]
        self.dbos_id = self.id
        """The run's ID in DBOS. A new attempt resumes the interrupted one under the original ID."""
        self.fork_source_ids: list[str] = message["behind"]
        self.workflow_input: Document = {"workflow": message["workflow"], "input": message["input"]}
        self.fresh = bool(message["fresh"])
        self.started = False
        self._path = Path(message["path"])
        self._send = send
        self._clock = clock
        self._recorded: dict[str, Document] = {}
        self._manual: set[str] = set()
        self._responses: queue.SimpleQueue[Document | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._cancelled = False
        self._runner: RunnerProcess | None = None

    @property
    def fingerprint(self) -> str:
        return fingerprint(self.workflow_input)

    def report(self, outcome: Document) -> None:
        self._send({"run": self.id, "over": outcome})

    def receive_response(self, response: Document) -> None:
        """Deliver the server's response to the last request."""
        self._responses.put(response)

    def interrupt(self, *, now: bool = False) -> None:
        """Interrupt the execution. With `now`, kill the runner without a grace period."""
        with self._lock:
            self._cancelled = True
            runner = self._runner
        self._responses.put(None)
        if runner is not None:
            runner.stop(now=True) if now else runner.interrupt()

    def execute(self, recorded: Sequence[str], record: Record, pool: RunnerPool) -> Document:
        """Execute the run. An outcome with `result` or `failed` is final. After any other, the run can be resumed."""
        self._replay(recorded, record)
        try:
            runner = pool.acquire(self._path, source(self._path).digest)
        except InvalidDefinition as error:
            return {"unusable": str(error)}
        assert isinstance(runner, RunnerProcess)
        try:
            self._attach(runner)
            outcome = run_workflow(
                runner,
                self.workflow_input["input"],
                lambda ask: self._handle_request(ask, record),
                self._clock,
                self._log,
            )
        except MalformedMessage as error:
            pool.retire(runner, now=True)
            return {"failed": f"the workflow sent {error}"}
        except ConnectionClosed:
            pool.retire(runner, now=True)
            if runner.out_of_memory:
                return {"failed": runner.exit_description()}
            return {"cancelled": True} if self._cancelled else {"left": runner.exit_description()}
        except BaseException:
            pool.retire(runner, now=True)
            raise
        finally:
            with self._lock:
                self._runner = None
        pool.release(runner, outcome)
        return without(outcome, "spent", "busy")

    def _log(self, output: str) -> None:
        if output:
            self._send({"run": self.id, "output": output})

    def _attach(self, runner: RunnerProcess) -> None:
        with self._lock:
            if self._cancelled:
                raise ConnectionClosed("interrupted")
            self._runner = runner

    def _replay(self, recorded: Sequence[str], record: Record) -> None:
        """Replay all recorded steps in order, so that DBOS numbers the next step correctly."""
        markers = [f"{FORK_MARKER_PREFIX}{source_id}" for source_id in self.fork_source_ids[:1]]
        for name in [*recorded, *(marker for marker in markers if marker not in recorded)]:
            result = record(name, {})
            if name.startswith(FORK_MARKER_PREFIX):  # a fork reuses completed steps and retries failed ones
                self._recorded = {key: entry for key, entry in self._recorded.items() if "error" not in entry}
            else:
                self._recorded[name] = result
        for name, result in self._recorded.items():
            self._report_step(name, result)

    def _handle_request(self, ask: Document, record: Record) -> Document:
        match ask:
            case {"step": "begin", "name": str() as name, "manual": False} if name in self._recorded:
                recorded = self._recorded[name]
                if "error" in recorded:
                    return {"next": "failed", "error": recorded["error"], "result": recorded.get("result")}
                return {"next": "done", "result": recorded.get("result")}
            case {"step": "begin", "name": str() as name, "manual": False}:
                self._report_step(name, None)
                return {"next": "run"}
            case {"step": "end", "name": str() as name} if name not in self._manual:
                result: Document = {key: value for key, value in ask.items() if key in ("result", "error")}
                self._recorded[name] = record(name, result)
                self._report_step(name, result)
                return {"next": "ok"}
            case {"step": "begin" | "checkpoint", "name": str() as name}:
                self._manual.add(name)  # the server tracks manual steps, which only an operator can retry
        return self._ask_server(ask)

    def _ask_server(self, ask: Document) -> Document:
        self._send({"run": self.id, "ask": ask})
        response = self._responses.get()
        if response is None:
            raise ConnectionClosed("interrupted")
        return response

    def _report_step(self, name: str, result: Document | None) -> None:
        state = "started" if result is None else "failed" if "error" in result else "done"
        error: Any = None if result is None else result.get("error")
        marker = {NESTED: None} if result is not None and is_nested(result.get("result")) else {}
        self._send({"run": self.id, "note": {"name": name, "state": state, "error": error, "result": marker}})


if __name__ == "__main__":
    main(sys.argv[1:])
