"""The worker of the engine on DBOS: one process, in which each run is a DBOS workflow and each step a DBOS step.

Workflow files run in runner processes, as with the other engine. A run that waits, or whose runner died, is cancelled
in DBOS, which keeps its steps; it resumes only when the server asks for it.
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

from rmctl.controllers.definitions.files.loading import Unusable, source
from rmctl.controllers.definitions.ipc.channel import Channel, ConnectionClosed, MalformedMessage
from rmctl.controllers.definitions.ipc.child import connect_to_parent
from rmctl.controllers.definitions.ipc.processes import Limits, Process
from rmctl.controllers.definitions.runner_pool import RunnerPool
from rmctl.controllers.definitions.workflows.store_engine import converse
from rmctl.controllers.runtime.environment import Threads
from rmctl.resources.canonical_json import Document, fingerprint, without
from rmctl.store.db.engine import database_url, open_workflow_file

NAME = "rmctl"
VERSION = "1"
"""Of the stored format. By default DBOS uses a hash of the source, and ignores the runs of other releases."""
QUEUE = "runs"
POLL_SECONDS = 0.2
GRACE_SECONDS = 4.0
AT_ONCE = 500
UNDER_WAY = ["PENDING", "ENQUEUED"]
BROKEN_FILE = 74
Record = Callable[[str, Document], Document]
"""Stores the result of a step under its name, or returns the one that is already stored."""
FORKED = "rmctl.forked-from:"
"""Prefix of the step that separates the copied steps of a fork from its own."""


class Worker:
    """Executes runs for the server. The process exits as soon as the server closes the connection."""

    def __init__(self, channel: Channel, path: Path) -> None:
        self._channel = channel
        self._path = path
        self._sending = threading.Lock()
        self._inbox: queue.SimpleQueue[Document] = queue.SimpleQueue()
        self._runs: dict[str, Run] = {}
        self._environment = Threads()
        self._ended = threading.Event()
        self._outside = ThreadPoolExecutor(1)
        """Calls DBOS outside of any workflow, where a call is not recorded as a step."""

    def run(self) -> None:
        signal.signal(signal.SIGTERM, lambda *_: self._inbox.put({"do": "stop"}))
        threading.Thread(target=self._channel.listen, args=(self._inbox.put,), daemon=True).start()
        self._pool = _pool(self._inbox.get())
        engine = open_workflow_file(self._path)
        self._launch(engine)
        self._send({"loaded": NAME, "deadline": 0.0})
        self._sweep()
        while (message := self._inbox.get())["do"] != "stop":
            self._do(message)
        self._end()
        DBOS.destroy()
        engine.dispose()

    def _launch(self, engine: Any) -> None:
        url = database_url(self._path).render_as_string(hide_password=False)
        with engine.connect():
            pass  # creates the file with write-ahead logging before DBOS opens it
        DBOS.migrate(url)
        client = DBOSClient(system_database_engine=engine, serializer=DBOSPortableJSONSerializer())
        left = client.list_workflows(status=UNDER_WAY, load_input=False, load_output=False)
        client.cancel_workflows([one.workflow_id for one in left])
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
        def carry(given: Document) -> Document:  # noqa: ARG001  DBOS stores the input, which `_begin` compares
            kept_as = str(DBOS.workflow_id)
            return self._carry(next(one for one in tuple(self._runs.values()) if one.kept_as == kept_as))

        self._workflow = carry
        DBOS.launch()
        DBOS.register_queue(QUEUE, polling_interval_sec=POLL_SECONDS)

    def _carry(self, run: Run) -> Document:
        run.begun = True
        try:
            said = run.carry(self._list_steps(run.kept_as), _record, self._pool)
            final = "result" in said or "failed" in said
            if not final:
                self._call_outside(DBOS.cancel_workflow, run.kept_as)
        except Exception as error:  # noqa: BLE001  the file cannot be written: a new process retries
            print(f"{type(error).__name__}: {error}", flush=True)
            os._exit(BROKEN_FILE)
        except BaseException:  # the run was cancelled in DBOS by somebody else
            self._finish(run, {"left": "cancelled in DBOS"})
            raise
        self._finish(run, said)
        if not final:
            raise dbos_errors.DBOSWorkflowCancelledError("set aside")
        return said

    def _finish(self, run: Run, said: Document) -> None:
        self._runs.pop(run.id, None)
        self._ended.set()
        run.report(said)

    def _list_steps(self, run_id: str) -> list[str]:
        found = self._call_outside(DBOS.list_workflow_steps, run_id, load_output=False)
        return [one["function_name"] for one in sorted(found, key=lambda one: int(one["function_id"]))]

    def _call_outside(self, call: Any, *given: Any, **named: Any) -> Any:
        return self._outside.submit(call, *given, **named).result()

    def _do(self, message: Document) -> None:
        match message:
            case {"do": "run"}:
                self._begin(Run(message, self._send, self._environment.monotonic))
            case {"do": "answer", "run": str() as run_id, "answer": answer}:
                if run_id in self._runs:
                    self._runs[run_id].receive_answer(answer)
            case {"do": "cancel", "run": str() as run_id}:
                if run_id in self._runs:
                    self._runs[run_id].interrupt()
            case {"do": "ping"}:
                self._send({"pong": True})
            case {"do": "drop", "ids": [*ids]}:
                DBOS.delete_workflows(list(map(str, ids)))

    def _begin(self, run: Run) -> None:
        """Start or resume a run, after comparing its input with the stored one, which DBOS itself does not do."""
        found = _find_first(run.ids)
        same = found is not None and _fingerprint(found.input) == run.fingerprint
        mine = found is not None and found.workflow_id == run.id
        if mine and not same:
            run.report({"interrupted": "DBOS holds another input under this id"})
        elif mine and found.status == "ERROR":
            run.report({"interrupted": f"DBOS holds an error: {found.error}"})
        elif same and found.status == "SUCCESS":
            run.report(found.output or {})
        elif same and found.status != "ERROR":
            self._resume(run, found.workflow_id)
        elif same:
            run.behind = [found.workflow_id]
            self._start(run, found.workflow_id)
        else:
            behind = _find_first(run.behind)
            if behind is not None and _fingerprint(behind.input) == run.fingerprint:
                self._start(run, behind.workflow_id)
            elif run.fresh:
                run.behind = []
                self._start(run, None)
            else:
                run.report({"lost": True})

    def _resume(self, run: Run, kept_as: str) -> None:
        run.kept_as = kept_as
        self._runs[run.id] = run
        DBOS.resume_workflow(kept_as, queue_name=QUEUE)

    def _start(self, run: Run, behind: str | None) -> None:
        self._runs[run.id] = run
        with SetWorkflowID(run.id):
            if behind is None:
                DBOS.start_workflow(self._workflow, run.given)
            else:
                step = len(DBOS.list_workflow_steps(behind, load_output=False)) + 1
                DBOS.fork_workflow(behind, step, application_version=VERSION, queue_name=QUEUE)

    def _sweep(self) -> None:
        """Send the ids of all stored runs to the server, which answers with those to delete."""
        ids = [one.workflow_id for one in DBOS.list_workflows(load_input=False, load_output=False)]
        for start in range(0, len(ids), AT_ONCE):
            self._send({"known": ids[start : start + AT_ONCE]})

    def _end(self) -> None:
        """Interrupt all runs before DBOS stops, which could otherwise store them as failed."""
        self._pool.close()
        clock = self._environment.monotonic
        for now in (False, True):
            under_way = [one for one in tuple(self._runs.values()) if one.begun]
            for run in under_way:
                run.interrupt(now=now)
            over = clock() + GRACE_SECONDS
            while any(one.id in self._runs for one in under_way) and (left := over - clock()) > 0:
                self._ended.wait(left)
                self._ended.clear()

    def _send(self, message: Document) -> None:
        with self._sending:
            self._channel.send(message)


def _record(name: str, result: Document) -> Document:
    found: Document = DBOS.run_step({"name": name}, lambda: result)
    return found


def _find_first(ids: Sequence[str]) -> Any:
    """The stored workflow with the first of these ids that DBOS knows."""
    return next((found for one in ids if (found := DBOS.get_workflow_status(one)) is not None), None)


def _fingerprint(stored_input: Any) -> str:
    args = (stored_input or {}).get("args") or [None]
    return fingerprint(args[0])


def _pool(setup: Document) -> RunnerPool:
    limits = Limits(
        memory_bytes=int(setup["memory_bytes"]),
        load_seconds=float(setup["load_seconds"]),
        grace_seconds=float(setup["grace_seconds"]),
        pass_on=tuple(setup["pass_on"]),
        server=setup["server"],
    )
    return RunnerPool(limits, Path(setup["notes"]), Threads().monotonic)


def main(argv: list[str]) -> None:
    connection, (_digest, path) = connect_to_parent(argv)
    Worker(Channel(connection), Path(path)).run()


class Run:
    """One execution of a run, as the server requested it."""

    def __init__(self, message: Document, send: Callable[[Document], None], clock: Callable[[], float]) -> None:
        self.ids: list[str] = message["ids"]
        self.id = self.ids[0]
        self.kept_as = self.id
        """The id under which DBOS stores it: a new attempt continues the interrupted one under its id."""
        self.behind: list[str] = message["behind"]
        self.given: Document = {"workflow": message["workflow"], "input": message["input"]}
        self.fresh = bool(message["fresh"])
        self.begun = False
        self._path = Path(message["path"])
        self._send = send
        self._clock = clock
        self._known: dict[str, Document] = {}
        self._manual: set[str] = set()
        self._answers: queue.SimpleQueue[Document | None] = queue.SimpleQueue()
        self._lock = threading.Lock()
        self._cancelled = False
        self._runner: Process | None = None

    @property
    def fingerprint(self) -> str:
        return fingerprint(self.given)

    def report(self, said: Document) -> None:
        self._send({"run": self.id, "over": said})

    def receive_answer(self, answer: Document) -> None:
        """The server's answer to the last request."""
        self._answers.put(answer)

    def interrupt(self, *, now: bool = False) -> None:
        """Interrupt the execution; `now` kills the runner without asking it to stop."""
        with self._lock:
            self._cancelled = True
            runner = self._runner
        self._answers.put(None)
        if runner is not None:
            runner.end(now=True) if now else runner.interrupt()

    def carry(self, recorded: Sequence[str], record: Record, pool: RunnerPool) -> Document:
        """Execute the run. It has ended with `result` or `failed`, and may be resumed after any other answer."""
        self._replay(recorded, record)
        try:
            runner = pool.take(self._path, source(self._path).digest)
        except Unusable as error:
            return {"unusable": str(error)}
        assert isinstance(runner, Process)
        try:
            self._attach(runner)
            said = converse(runner, self.given["input"], lambda ask: self._answer(ask, record), self._clock)
        except MalformedMessage as error:
            pool.retire(runner, now=True)
            return {"failed": f"the workflow sent {error}"}
        except ConnectionClosed:
            pool.retire(runner, now=True)
            return {"cancelled": True} if self._cancelled else {"left": runner.exit_description()}
        except BaseException:
            pool.retire(runner, now=True)
            raise
        finally:
            with self._lock:
                self._runner = None
        pool.give_back(runner, said)
        return without(said, "spent", "busy")

    def _attach(self, runner: Process) -> None:
        with self._lock:
            if self._cancelled:
                raise ConnectionClosed("interrupted")
            self._runner = runner

    def _replay(self, recorded: Sequence[str], record: Record) -> None:
        """Read all recorded steps in their order, so that DBOS numbers the next step correctly."""
        mark = [f"{FORKED}{one}" for one in self.behind[:1]]
        for name in [*recorded, *(one for one in mark if one not in recorded)]:
            found = record(name, {})
            if name.startswith(FORKED):  # a fork reuses the steps that are done, and retries those that failed
                self._known = {key: one for key, one in self._known.items() if "error" not in one}
            else:
                self._known[name] = found
        for name, found in self._known.items():
            self._note(name, found)

    def _answer(self, ask: Document, record: Record) -> Document:
        match ask:
            case {"step": "begin", "name": str() as name, "manual": False} if name in self._known:
                found = self._known[name]
                if "error" in found:
                    return {"next": "failed", "error": found["error"]}
                return {"next": "done", "result": found.get("result")}
            case {"step": "begin", "name": str() as name, "manual": False}:
                self._note(name, None)
                return {"next": "run"}
            case {"step": "end", "name": str() as name} if name not in self._manual:
                result: Document = {key: one for key, one in ask.items() if key in ("result", "error")}
                self._known[name] = record(name, result)
                self._note(name, result)
                return {"next": "ok"}
            case {"step": "begin" | "checkpoint", "name": str() as name}:
                self._manual.add(name)  # the server keeps the steps that only a person may repeat
        return self._ask_server(ask)

    def _ask_server(self, ask: Document) -> Document:
        self._send({"run": self.id, "ask": ask})
        answer = self._answers.get()
        if answer is None:
            raise ConnectionClosed("interrupted")
        return answer

    def _note(self, name: str, found: Document | None) -> None:
        state = "started" if found is None else "failed" if "error" in found else "done"
        error: Any = None if found is None else found.get("error")
        self._send({"run": self.id, "note": {"name": name, "state": state, "error": error}})


if __name__ == "__main__":
    main(sys.argv[1:])
