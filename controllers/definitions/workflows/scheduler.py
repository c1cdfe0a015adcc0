"""Schedules child runs: starts those that are due, and records how they end."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any

import structlog

from rmctl.controllers.definitions.files.discovery import Folders
from rmctl.controllers.definitions.files.loading import Unusable
from rmctl.controllers.definitions.workflows.store_engine import Died, WorkflowEngine
from rmctl.controllers.runtime.retry import RetryingWriter
from rmctl.resources.canonical_json import Document
from rmctl.resources.records.workflow_run import Completion, RunRecord
from rmctl.store import workflow_runs
from rmctl.store.environment import Environment, Task
from rmctl.store.errors import Failed
from rmctl.store.notifications import RunCancelled, RunDue
from rmctl.store.store import Store, notes_of
from rmctl.store.workflow_steps import Superseded

log = structlog.get_logger("rmctl.workflow")
MOST_EPOCHS = 20
"""A run whose process has died this often counts as interrupted."""
WORKERS = 2


class RunScheduler:
    """Executes the runs of one workflow engine, for the host of definitions.

    It learns of due runs from the store's notifications, and at its start from the runs that an earlier server left.
    With `new` it also takes runs that no engine has started yet.
    """

    def __init__(
        self,
        store: Store,
        environment: Environment,
        folders: Folders,
        carrier: WorkflowEngine,
        *,
        new: bool = True,
        workers: int = WORKERS,
    ) -> None:
        self._store = store
        self._environment = environment
        self._folders = folders
        self._carrier = carrier
        self._new = new
        self._patience = RetryingWriter(store, environment)
        self._due: deque[str] = deque()
        self._at_work: set[str] = set()
        self._again: set[str] = set()
        self._came = [environment.signal() for _ in range(workers)]
        self._tasks: list[Task] = []
        self._stopping = False
        store.subscribe(self._receive)

    def start(self) -> None:
        with self._store.read() as tx:
            self._due.extend(workflow_runs.due(tx))
        self._tasks = [
            self._environment.spawn(f"workflow-{self._carrier.name}-{number}", partial(self._serve, number))
            for number in range(len(self._came))
        ]
        self._wake()

    def stop(self, timeout: float = 5.0) -> None:
        """Interrupt all runs. The next server continues them."""
        self._stopping = True
        self._patience.stop()
        self._carrier.stop()
        self._wake()
        for task in self._tasks:
            task.join(timeout)

    def has(self, name: str, project: str) -> bool:
        """Whether there is a file for a workflow."""
        return name in self._folders.find_files(project).files

    def _receive(self, notes: Sequence[object]) -> None:
        for due in notes_of(notes, RunDue):
            self._due.append(due.run_id)
            self._wake()
        for over in notes_of(notes, RunCancelled):
            if over.run_id in self._at_work:
                self._carrier.interrupt(over.run_id)

    def _wake(self) -> None:
        for signal in self._came:
            signal.set()

    def _serve(self, number: int) -> None:
        mine = self._came[number]
        while not self._stopping:
            mine.wait()
            mine.clear()
            while self._due and not self._stopping:
                try:
                    run_id = self._due.popleft()
                except IndexError:
                    break
                if run_id in self._at_work:
                    self._again.add(run_id)
                else:
                    self.run(run_id)

    def run(self, run_id: str) -> None:
        """Execute a run until it ends, waits or loses its process."""
        self._at_work.add(run_id)
        try:
            run = self._claim(run_id)
            if run is None:
                return
            outcome = self._execute(run)
            log.info("workflow", run=run_id, workflow=run.workflow, epoch=run.epoch, outcome=outcome)
        except Failed as failed:  # the server stops, or the database cannot be read now
            log.warning("workflow left", run=run_id)
            self._again.add(run_id)
            self._patience.rest(failed)
        except Exception:
            self._again.add(run_id)
            raise
        finally:
            self._at_work.discard(run_id)
            if run_id in self._again:
                self._again.discard(run_id)
                self._due.append(run_id)
                self._wake()

    def _claim(self, run_id: str) -> RunRecord | None:
        with self._store.read() as tx:
            found = workflow_runs.by_id(tx, run_id)
        mine = found is not None and (found.engine == self._carrier.name or (self._new and found.engine is None))
        if not mine or not self._carrier.ready(lambda why: self._remark(run_id, why)):
            return None
        begin = partial(workflow_runs.begin, run_id=run_id, engine=self._carrier.name, new=self._new)
        run: RunRecord | None = self._patience.write(begin)
        return run

    def _remark(self, run_id: str, why: str) -> None:
        self._patience.write(partial(workflow_runs.record_obstacle, run_id=run_id, why=why))

    def _execute(self, run: RunRecord) -> str:
        if run.epoch > MOST_EPOCHS:
            return self._complete(run, "interrupted", error=f"its process has died {MOST_EPOCHS} times")
        path = self._folders.find_files(run.owner.project).files.get(run.workflow)
        if path is None:
            return self._complete(run, "interrupted", error=f"the file of workflow {run.workflow} was removed")
        try:
            said = self._carrier.carry(run, path)
        except Unusable as error:
            if self._stopping:  # the pool is closed, which interrupts a file that is being loaded
                return "left"
            return self._complete(run, "interrupted", error=str(error))
        except Superseded:
            return "left"
        except Died as how:
            if self._stopping:
                return "left"
            log.warning("the process of a workflow died", run=run.run_id, how=str(how))
            self._again.add(run.run_id)
            return "retried"
        return self._record_result(run, said)

    def _record_result(self, run: RunRecord, said: Document) -> str:
        match said:
            case {"waits": _}:
                return "waits"
            case {"interrupted": str() as error}:
                return self._complete(run, "interrupted", error=error)
            case {"failed": str() as error}:
                return self._complete(run, "failed", error=error)
            case {"result": result}:
                return self._complete(run, "succeeded", result=result)
            case _:
                return self._complete(run, "failed", error="the workflow sent an invalid result")

    def _complete(self, run: RunRecord, state: Any, *, result: Any = None, error: str | None = None) -> str:
        said = Completion(run.uid, run.key, run.run_id, run.attempt, state, result, error)
        ignored = self._patience.write(
            lambda tx: (
                "another server runs it" if workflow_runs.has_moved(tx, run) else workflow_runs.complete(tx, said)
            )
        )
        return f"{state}, ignored: {ignored}" if ignored else str(state)
